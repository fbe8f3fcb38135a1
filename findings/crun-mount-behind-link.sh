#!/usr/bin/env bash
# crun refuses a mount whose destination lies behind a symbolic link to a missing directory. runc creates the directory.
#
# Seen with crun 1.28 and runc 1.3.6 of Debian testing.
#
# Expected: both OCI runtimes start the same bundle. Its root has the usual link /var/run -> /run, but no /run, and it
#           mounts a tmpfs at /var/run/secrets.
# Seen:     runc starts it. crun fails with "creating `/var/run/secrets`: openat2 `var/run`: No such file or directory".
#
# Why it matters: Kubernetes mounts a token below /var/run into nearly every container, and containerd's CRI mounts no
# /run. A pod with an image made from scratch that mounts the host's /var therefore stops working when its node changes
# from runc to crun.
#
# Needs root and mmdebstrap. Fails if the behaviour has changed.
set -euo pipefail
[ -n "${IS_ISOLATED:-}" ] || IS_ISOLATED=1 exec unshare --mount --net --pid --fork --mount-proc "$0" "$(
    folder=$(mktemp -d)
    # The signature of a testing suite expires after a week.
    mmdebstrap --quiet --variant=extract --aptopt='Acquire::Check-Valid-Until "false"' \
        --include=crun=1.28-1,runc=1.3.6+ds1-1,busybox-static forky "$folder/root" >&2
    echo "$folder"
)"
cd "$1"
trap 'umount --lazy root && cd / && rm -rf "$1"' EXIT

# The programs run in the root of their own release.
mkdir -p root/{old,proc,sys,dev,run}
[ -e root/lib64 ] || ln -s usr/lib64 root/lib64
mount --bind root root
for path in proc sys dev; do mount --rbind /$path root/$path; done
# crun refuses hybrid cgroups. This changes only the script's own mount namespace.
! mountpoint --quiet root/sys/fs/cgroup/unified || umount root/sys/fs/cgroup/unified

# Runs a new bundle with the runtime $1, and prints what it says.
run() {
    mkdir -p "root/$1/rootfs/var"
    cp root/usr/bin/busybox "root/$1/rootfs/"
    ln -s /run "root/$1/rootfs/var/run"
    echo '{"ociVersion": "1.0.2", "root": {"path": "rootfs"},
        "process": {"args": ["/busybox", "echo", "started"], "cwd": "/", "user": {"uid": 0, "gid": 0}},
        "mounts": [{"destination": "/proc", "type": "proc", "source": "proc"},
            {"destination": "/dev", "type": "tmpfs", "source": "tmpfs"},
            {"destination": "/var/run/secrets", "type": "tmpfs", "source": "tmpfs"}],
        "linux": {"namespaces": [{"type": "mount"}, {"type": "pid"}]}}' > "root/$1/config.json"
    unshare --mount sh -c "cd root && pivot_root . old && exec $1 run --bundle /$1 finding-$RANDOM" 2>&1 || true
}

chroot root crun --version | sed -n 1p
chroot root runc --version | sed -n 1p
with_runc=$(run runc)
with_crun=$(run crun)
echo "runc: $with_runc"
echo "crun: $with_crun"
[[ $with_runc == started && $with_crun == *'openat2 `var/run`: No such file or directory'* ]] || {
    echo "the behaviour has changed" >&2
    exit 1
}
