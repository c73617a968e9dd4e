#!/bin/sh
# The steps of a release that need no forge. Run it in the root of the repository.
#
#   release.sh check VERSION
#       Fails unless the checkout is ready to be released as VERSION.
#   release.sh collect VERSION IMAGE OUTPUT DIST...
#       Fills the new directory OUTPUT with the packages from each DIST, the source, a chart whose default image is
#       IMAGE, and the checksums. Needs Helm.
set -eu

fail() {
    echo "release.sh: $1" >&2
    exit 1
}

has_line() {
    grep -qxF -- "$2" "$1" || fail "$1 lacks the line: $2"
}

check() {
    version=$1
    has_line Cargo.toml "version = \"$version\""
    has_line pg_ha.control "default_version = '$version'"
    has_line packaging/rpm/pg_ha.spec "Version:        $version"
    has_line packaging/helm/pg-ha/Chart.yaml "version: $version"
    has_line packaging/helm/pg-ha/Chart.yaml "appVersion: $version"
    has_line packaging/helm/pg-ha/values.yaml "  tag: $version-pg15"
    heading=$(grep -m 1 '^## ' CHANGELOG.md)
    case $heading in
    "## $version ("[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]")") ;;
    *) fail "CHANGELOG.md begins with \"$heading\", not with \"## $version (YYYY-MM-DD)\"" ;;
    esac
    if [ -z "${DEBFULLNAME:-}" ] || [ -z "${DEBEMAIL:-}" ]; then
        fail "DEBFULLNAME and DEBEMAIL must name the packages' maintainer"
    fi
}

collect() {
    version=$1 image=$2 output=$3
    shift 3
    mkdir "$output"
    for dist in "$@"; do
        for directory in "$dist" "$dist/debug"; do
            (cd "$directory" && sha256sum --check --quiet SHA256SUMS)
            # Each version of PostgreSQL brings the command's package. The first is kept, with its own symbols.
            cut -c 67- "$directory/SHA256SUMS" | while read -r name; do
                [ -e "$output/$name" ] || cp "$directory/$name" "$output"
            done
        done
    done
    git archive --prefix="pg_ha-$version/" --output="$output/pg_ha-$version.tar.gz" HEAD

    work=$(mktemp -d)
    trap 'rm -r "$work"' EXIT
    cp -R packaging/helm/pg-ha "$work"
    sed -i "s|^  repository: localhost/pg_ha\$|  repository: $image|" "$work/pg-ha/values.yaml"
    has_line "$work/pg-ha/values.yaml" "  repository: $image"
    helm package "$work/pg-ha" --destination "$output"

    (cd "$output" && sha256sum -- * >"$work/SHA256SUMS")
    cp "$work/SHA256SUMS" "$output"
}

if [ "${1:-}" = check ] && [ $# -eq 2 ]; then
    check "$2"
elif [ "${1:-}" = collect ] && [ $# -ge 5 ]; then
    shift
    collect "$@"
else
    fail "usage: release.sh check VERSION, or release.sh collect VERSION IMAGE OUTPUT DIST..."
fi
