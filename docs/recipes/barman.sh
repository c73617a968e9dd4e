#!/bin/sh
# Barman as a pg_ha backup driver: SELECT ha.backup_configure('command', '/usr/local/bin/pg_ha_barman.sh', '@daily').
# Barman runs on the members, as the server's user. Its home must be the same storage on all of them.
set -eu
home=/mnt/backup/barman
server=main

# The member that takes a backup changes, so the configuration is written for each call.
config=$(mktemp)
trap 'rm -f "$config"' EXIT
conninfo="host=${PGHOST:-localhost} port=${PGPORT:-5432} dbname=postgres"
cat >"$config" <<END
[barman]
barman_user = $(id -un)
barman_home = $home
log_file = $home/barman.log
path_prefix = $PG_HA_BINDIR
compression = gzip
[$server]
conninfo = $conninfo
streaming_conninfo = $conninfo
backup_method = postgres
archiver = on
immediate_checkpoint = true
END
run() { barman --config "$config" "$@"; }
field() { sed -n "s/^$2=//p" "$home/$server/base/$1/backup.info"; }

# Status 1 would mean that a WAL file is not archived.
[ -d "$home" ] || { echo "$home is not mounted" >&2; exit 2; }
case $1 in
init) mkdir -p "$home/$server/incoming" "$home/$server/base" ;;
wal-push)
    cp "$2" "$home/$server/$3.tmp"
    sync "$home/$server/$3.tmp"
    mv "$home/$server/$3.tmp" "$home/$server/incoming/$3"
    sync "$home/$server/incoming"
    run archive-wal "$server" ;;
wal-fetch)
    run get-wal "$server" "$2" >"$3" && exit 0
    rm -f "$3"
    # Barman exits with 1 on any error. Only a missing file may look like the archive's end.
    found=$(find "$home/$server/wals" -name "$2") && [ -z "$found" ] && exit 1
    exit 2 ;;
backup)
    # Barman refuses a backup until it has seen a WAL file.
    [ -s "$home/$server/wals/xlog.db" ] || run switch-wal --force --archive "$server"
    run backup --wait "$server" ;;
list)
    for id in $(ls "$home/$server/base"); do
        if [ "$(field "$id" status)" = DONE ]; then
            echo "$id $(field "$id" timeline) $(field "$id" begin_xlog) $(field "$id" end_xlog)" \
                "$(field "$id" size) $(field "$id" end_time)"
        fi
    done ;;
restore)
    if [ "$(field "$2" tablespaces)" != None ]; then
        echo "add a --tablespace NAME:$4/NAME for each tablespace to this script" >&2
        exit 2
    fi
    run recover --get-wal "$server" "$2" "$3" ;;
expire) run delete "$server" "$2" ;;
*) echo "unknown action $1" >&2; exit 2 ;;
esac
