#!/bin/sh
# A stand-in for systemctl. It lists its requests in /run/requests, and runs the commands of a unit's drop-in.
test "$1" = show && exit
echo "$1" >>/run/requests
drop_in=/etc/systemd/system/$3.d/50-pg_ha.conf

# The last value of a setting.
setting() {
    sed -n "s/^$1=//p" "$drop_in" | tail -n 1
}

# A command of the unit, without its prefixes. It runs as the unit's user unless one of them is "+", and with the variables
# of /run/environment, which stands for an EnvironmentFile.
command_of() {
    user=$(setting User)
    setting "$1" | grep -q '^"-\?+' || printf 'setpriv --reuid %s --regid %s --init-groups ' "$user" "$(id -g "$user")"
    printf 'env %s ' "$(cat /run/environment)"
    setting "$1" | sed 's/^"[-+]*/"/'
}

case $1 in
restart)
    eval "exec setsid $(command_of ExecStart)" >>/run/journal 2>&1 &
    echo $! >/run/main_pid
    ;;
stop)
    eval "MAINPID=$(cat /run/main_pid) $(command_of ExecStop)"
    ;;
esac
