#!/bin/sh
# Installs PostgreSQL without a cluster, for the Dockerfile. Arguments: the major version, then further packages.
set -eu
major=$1
shift
export DEBIAN_FRONTEND=noninteractive

apt-get update
apt-get install -y --no-install-recommends postgresql-common
echo 'create_main_cluster = false' >>/etc/postgresql-common/createcluster.conf
# A Debian release has one major version. The PostgreSQL project's repository has the others.
if ! apt-cache show "postgresql-$major" 2>/dev/null | grep -q '^Version:'; then
    apt-get install -y --no-install-recommends ca-certificates gnupg
    /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y
fi
apt-get install -y --no-install-recommends "postgresql-$major" "$@"
apt-get clean
rm -rf /var/lib/apt/lists/*
