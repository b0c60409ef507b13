# Sets up a node's private mounts, then executes the remaining arguments.
# Must run in a new mount namespace.
set -e
machine=$1 run=$2 pins=$3
shift 3
mount --bind "$machine/lib" /var/lib
mount --bind "$machine/log" /var/log
mount --bind "$pins" /sys/fs/bpf
# Mask these sysctls with the expected values, or the kubelet would change them on the host.
while read -r path value; do
    copy=$machine/$(basename "$path")
    echo "$value" >"$copy"
    mount --bind "$copy" "/proc/sys/$path"
done <<SETTINGS
vm/overcommit_memory 1
vm/panic_on_oom 0
kernel/panic 10
kernel/panic_on_oops 1
kernel/keys/root_maxkeys 1000000
kernel/keys/root_maxbytes 25000000
SETTINGS
# Keep the test run's directory visible under the private /run.
mkdir -p "$machine$run"
mount --bind "$run" "$machine$run"
mount --rbind "$machine/run" /run
exec "$@"
