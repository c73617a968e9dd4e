#!/bin/sh
# A stand-in for systemctl. It lists its requests in /run/requests, and runs the commands of a unit's drop-in.
test "$1" = show && exit
echo "$1" >>/run/requests
drop_in=/etc/systemd/system/$3.d/50-pg_ha.conf

# The last value of a setting, without the prefixes of a command.
setting() {
    sed -n "s/^$1=//p" "$drop_in" | tail -n 1 | sed 's/^"-+/"/'
}

case $1 in
restart)
    user=$(setting User)
    eval "exec setsid setpriv --reuid $user --regid $(id -g "$user") --init-groups $(setting ExecStart)" >>/run/journal 2>&1 &
    echo $! >/run/main_pid
    ;;
stop)
    eval "MAINPID=$(cat /run/main_pid) $(setting ExecStop)"
    ;;
esac
