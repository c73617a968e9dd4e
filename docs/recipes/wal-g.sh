#!/bin/sh
# WAL-G as a pg_ha backup driver: SELECT ha.backup_configure('command', '/usr/local/bin/pg_ha_wal-g.sh', '@daily').
# Needs jq. The storage and its keys are in the configuration file. The project's tests do not run this recipe.
set -eu
run() { wal-g --config /etc/wal-g/config.yaml "$@"; }

case $1 in
init) echo standby ;;
wal-push) run wal-push "$2" ;;
wal-fetch)
    # WAL-G exits with 74 if the file is not archived. Any other failure must not look like the archive's end.
    run wal-fetch "$2" "$3" || { [ $? -eq 74 ] && exit 1; exit 2; } ;;
backup) run backup-push --full "$PGDATA" ;;
list)
    backups=$(run backup-list --detail --json)
    printf '%s' "$backups" |
        jq -r '.[] | "\(.backup_name) \(.wal_file_name[:8]) \(.start_lsn) \(.finish_lsn) \(.compressed_size) \(.finish_time)"' |
        while read -r label timeline rest; do echo "$label $((0x$timeline)) $rest"; done ;;
# With tablespaces, add a --restore-spec that puts them below "$4". WAL-G would write to their original locations.
restore) run backup-fetch "$3" "$2" ;;
expire) run delete target "$2" --confirm && run delete garbage --confirm ;;
*) echo "unknown action $1" >&2; exit 2 ;;
esac
