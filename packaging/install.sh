#!/bin/sh
# Installs pg_ha from this archive. Usage: ./install.sh [PG_CONFIG]. DESTDIR is put in front of every path.
set -eu

pg_config=$(command -v "${1:-pg_config}") || { echo "install.sh: could not find ${1:-pg_config}" >&2; exit 1; }
here=$(dirname "$0")
wanted=$(cat "$here/PG_MAJOR")
found=$("$pg_config" --version | sed 's/^[^0-9]*\([0-9]*\).*/\1/')
if [ "$found" != "$wanted" ]; then
    echo "install.sh: this archive is for PostgreSQL $wanted, but $pg_config belongs to $found" >&2
    exit 1
fi

# install(1) unlinks the old file first, so a running server keeps it.
install -D -m 755 -t "${DESTDIR:-}$("$pg_config" --pkglibdir)" "$here"/lib/*
install -D -m 755 -t "${DESTDIR:-}$("$pg_config" --bindir)" "$here"/bin/*
install -D -m 644 -t "${DESTDIR:-}$("$pg_config" --sharedir)/extension" "$here"/share/extension/*
echo "Installed. The command is $("$pg_config" --bindir)/pg_ha."
