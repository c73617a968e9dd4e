# The first process of the namespaces in which podman runs. Argument: a directory for its configuration and storage.
# Everything that podman mounts, starts or changes in the firewall ends with this process.
here=$1
ip link set lo up
mkdir -p "$here/storage" "$here/networks"
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs "$here/storage"
mount --make-rshared /
cat >"$here/storage.conf" <<END
[storage]
driver = "overlay"
graphroot = "$here/storage"
runroot = "/run/containers"
END
cat >"$here/containers.conf" <<END
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
log_driver = "k8s-file"
[network]
network_backend = "netavark"
network_config_dir = "$here/networks"
[engine]
# podman prefers crun, which refuses a host that has both versions of control groups.
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
END
touch "$here/ready"
# As the parent of orphans, this shell also reaps them.
while :; do sleep 3600; done
