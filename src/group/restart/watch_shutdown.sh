# shellcheck shell=sh
# Limits the shutdown before a restart. It runs while the restart request and the lock file's PID, directory and start time
# are unchanged.
postmaster=$1
request=$2
# Seconds until the shutdown becomes an immediate one; 0 for never.
limit=$3
# The walsenders that are kept, and for how many seconds.
sender_timeout=$4
kept=$5
# The number of the signal for an immediate shutdown, after which the server still restarts.
quit=$6
# Not empty if no other member is about to archive the rest of the WAL.
spares_archiver=$7

seen() { cksum <"$request" && sed -n 1,3p postmaster.pid; }
children() { grep -ls "^PPid:.$1\$" /proc/[0-9]*/status | cut -d/ -f3; }
# By the process title, and at each look: the archiver may have started after the shutdown was decided.
runs_commands() { grep -qsaE ': (archiver|checkpointer) ' "/proc/$1/cmdline"; }

# A command is killed before its children, so that it cannot report a success.
end() {
    # shellcheck disable=SC2046 # one word for each process
    set -- "$1" $(children "$1")
    kill -KILL "$1"
    shift
    for child; do end "$child"; done
}

same=$(seen 2>/dev/null) || exit 0
waited=0
while [ "$limit" -eq 0 ] || [ "$waited" -lt "$limit" ]; do
    sleep 1
    [ "$(seen 2>/dev/null)" = "$same" ] || exit 0
    kill -0 "$postmaster" || exit 0
    waited=$((waited + 1))
    for process in $(children "$postmaster"); do
        # A postmaster with PID 1 also has children that are other programs.
        [ "$(cat "/proc/$process/comm")" = "$(cat "/proc/$postmaster/comm")" ] || continue
        [ -n "$spares_archiver" ] && grep -qsa ': archiver ' "/proc/$process/cmdline" && continue
        if [ "$waited" -ge 3 ]; then
            runs_commands "$process" && for command in $(children "$process"); do end "$command"; done
            kill -CONT "$process"
        fi
        case " $kept " in *" $process "*) [ "$waited" -lt "$sender_timeout" ] && continue ;; esac
        # The checkpointer and the logger ignore it.
        kill -TERM "$process"
    done
done
kill "-$quit" "$postmaster"
