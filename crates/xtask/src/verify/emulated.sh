# Runs a command in a user namespace in which the kernel hands arm64 programs to an emulator. Servers execute themselves
# and other programs, so naming the emulator once would not do. Arguments: the emulator, the command.
#
# The namespace has a binfmt_misc of its own since Linux 6.7; the mount fails on an older kernel. The host's stays as it is.
shell=$$
(
    while [ "$(readlink "/proc/$shell/ns/user")" = "$(readlink /proc/self/ns/user)" ]; do sleep 0.05; done
    # All users stay who they are.
    awk '{print $1, $1, $3}' /proc/self/gid_map >"/proc/$shell/gid_map"
    awk '{print $1, $1, $3}' /proc/self/uid_map >"/proc/$shell/uid_map"
) &
exec unshare --user --mount --keep-caps bash -ec '
    for _ in $(seq 200); do [ "$(id -u)" = 0 ] || sleep 0.05; done
    mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc
    # The header of a little-endian 64-bit executable or shared object for machine 0xb7.
    magic="\x7fELF\x02\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x02\x00\xb7\x00"
    mask="\xff\xff\xff\xff\xff\xff\xff\x00\xff\xff\xff\xff\xff\xff\xff\xff\xfe\xff\xff\xff"
    printf "%s" ":arm64:M::$magic:$mask:$1:FP" >/proc/sys/fs/binfmt_misc/register
    shift
    exec setpriv --inh-caps=-all --ambient-caps=-all "$@"
' - "$@"
