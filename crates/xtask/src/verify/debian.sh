# Installs a minimal Debian that can boot, with PostgreSQL. Arguments: release, PostgreSQL major version, mirror, directory,
# and optionally the mirror of security updates. Only that has the newest minor release of PostgreSQL.
# apt's cache keeps the server's package, so that a test can install it again without a network.
release=$1 major=$2 mirror=$3 root=$4 security=$5
umask 022
debootstrap --variant=minbase "$release" "$root" "$mirror"
mount -t proc proc "$root/proc"
cp /etc/hosts "$root/etc/hosts"
apt-config dump | grep -i '^Acquire::https\?::Proxy' > "$root/etc/apt/apt.conf.d/90proxy" || true
echo force-unsafe-io > "$root/etc/dpkg/dpkg.cfg.d/unsafe-io"
printf '#!/bin/sh\nexit 101\n' > "$root/usr/sbin/policy-rc.d"
chmod +x "$root/usr/sbin/policy-rc.d"
export LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive
[ -z "$security" ] || echo "deb $security $release-security main" >> "$root/etc/apt/sources.list"
chroot "$root" apt-get update
chroot "$root" apt-get upgrade -y
chroot "$root" apt-get install -y --no-install-recommends \
    systemd systemd-sysv dbus libpam-systemd sudo iproute2 procps unattended-upgrades
chroot "$root" apt-get install -y --no-install-recommends "postgresql-$major"
rm "$root/usr/sbin/policy-rc.d" "$root/etc/apt/apt.conf.d/90proxy"

# Each host gets an id of its own. Nothing runs on a timer, and nothing waits for a console.
: > "$root/etc/machine-id"
rm -f "$root/var/lib/dbus/machine-id"
chroot "$root" systemctl mask apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer \
    unattended-upgrades.service console-getty.service
