# Runs a command in a throwaway layer over the system of pgdg.sh. Needs a mount namespace of its own.
# Arguments: the directory that has the system, the server's programs, two directories to share, the command.
directory=$1 bin=$2 shared=("$PWD" "$3" "$4")
shift 4
layer=$directory/layer
mkdir -p "$layer"
mount -t tmpfs tmpfs "$layer"
mkdir -m 755 "$layer"/{upper,work,root}
root=$layer/root
mount -t overlay -o "lowerdir=$directory/root,upperdir=$layer/upper,workdir=$layer/work" overlay "$root"
for path in /dev /proc "${shared[@]}"; do
    mkdir -p "$root$path"
    mount --rbind "$path" "$root$path"
done
# The scenarios look for the command among the server's programs.
ln -s /usr/bin/pg_ha "$root$bin"
chroot "$root" install -d -o postgres /run/postgresql
exec chroot "$root" env --chdir "$PWD" --unset TMPDIR "$@"
