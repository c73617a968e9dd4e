# Turns new mount and UTS namespaces into a host, and keeps them until its input ends.
# Arguments: the host's name, its own directory, the network's directory, then a major version and its bindir in turn.
echo "$1" >/proc/sys/kernel/hostname
own=$2 network=$3
shift 3

for directory in etc/postgresql var/lib/postgresql var/log/postgresql run/postgresql srv; do
    install -d -m 755 -o postgres -g postgres "$own/$directory"
done
install -d -m 755 "$own/usr/lib/postgresql" "$own/usr/share/postgresql" "$own/usr/local/bin" "$own/mnt/backup" "$own/root"
install -d -m 1777 "$own/tmp" "$own/var/tmp"

while [ $# -gt 0 ]; do
    programs=$own/usr/lib/postgresql/$1 shared=$own/usr/share/postgresql/$1
    mkdir -m 755 "$programs" "$shared"
    case $2 in
    */lib/postgresql/$1/bin)
        mount --bind -o ro "${2%/bin}" "$programs"
        mount --bind -o ro "${2%/lib/postgresql/*}/share/postgresql/$1" "$shared"
        ;;
    *) ln -s "$2" "$programs/bin" ;;
    esac
    shift 2
done
mount --bind "$network/backup" "$own/mnt/backup"
mount --bind "$network/hosts" /etc/hosts

# One of these may hide the host's own directory, which the working directory still reaches.
cd "$own"
for directory in etc/postgresql var/lib/postgresql var/log/postgresql usr/lib/postgresql usr/share/postgresql \
    usr/local/bin srv mnt root tmp var/tmp run; do
    mount --no-canonicalize --no-mtab --rbind "$directory" "/$directory"
done
mount --no-mtab -o remount,bind,ro /

echo ready
exec cat
