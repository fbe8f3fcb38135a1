#!/usr/bin/env bash
# containerd's switch against images torn by a power cut does not cover an image that was imported from a file.
#
# Seen with containerd 1.7.24 of Debian 13, on ext4 with the overlayfs snapshotter.
#
# Expected: with `image_pull_with_sync_fs = true`, a layer that containerd has recorded as unpacked is on the disk.
# Seen:     right after `ctr images import`, the disk holds the record of the committed snapshot, but its file is empty.
#           A containerd that starts on that disk calls the image complete and unpacked.
#
# Why: the record is in a database that is synced at every commit, and that sync also commits the names in the file
# system's journal. The contents wait for the kernel's writeback. The switch belongs to CRI's pull alone; any other client
# must ask the diff service for `sync_fs` in each request.
#
# A copy of a loop device's backing file stands for the disk after the power cut. Needs root, loop devices, mmdebstrap and
# e2fsprogs. Fails if the behaviour has changed.
set -euo pipefail
[ -n "${IS_ISOLATED:-}" ] || IS_ISOLATED=1 exec unshare --mount --net --pid --fork --mount-proc "$0" "$(
    folder=$(mktemp -d)
    mmdebstrap --quiet --variant=extract --include=containerd=1.7.24~ds1-6+deb13u2 trixie "$folder/root" >&2
    echo "$folder"
)"
cd "$1"
trap 'umount --lazy live 2>/dev/null || true; cd /; rm -rf "$1"' EXIT
run() { root/usr/lib64/ld-linux-x86-64.so.2 --library-path root/usr/lib/x86_64-linux-gnu "root/usr/bin/$1" "${@:2}"; }
ctr() { run ctr --address "$PWD/run/socket" --connect-timeout 20s "$@"; }

mkdir layer archive live
head -c 100000 /dev/urandom > layer/data
tar -C layer -cf archive/layer.tar data
layer=sha256:$(sha256sum archive/layer.tar | cut -d' ' -f1)
echo '{"architecture":"amd64","os":"linux","rootfs":{"type":"layers","diff_ids":["'"$layer"'"]}}' > archive/config.json
echo '[{"Config":"config.json","RepoTags":["example.com/data:1"],"Layers":["layer.tar"]}]' > archive/manifest.json
tar -C archive -cf image.tar .

cat > config.toml <<TOML
version = 2
root = "$PWD/live"
state = "$PWD/run"
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.nri.v1.nri"]
grpc.address = "$PWD/run/socket"
plugins."io.containerd.grpc.v1.cri".image_pull_with_sync_fs = true
plugins."io.containerd.grpc.v1.cri".cni.conf_dir = "$PWD/run/cni"
TOML
# on DISK COMMAND...: runs the command beside a containerd that keeps its data on this disk.
on() {
    mount -o loop "$1" live
    root/usr/lib64/ld-linux-x86-64.so.2 --library-path root/usr/lib/x86_64-linux-gnu root/usr/bin/containerd \
        --config config.toml 2>> log &
    "${@:2}"
    kill $! && wait
    umount live
}
size() { stat -c %s live/io.containerd.snapshotter.v1.overlayfs/snapshots/*/fs/data; }
import() { ctr images import image.tar > /dev/null && cp --sparse=always disk cut && size > before; }
look() { ctr images check > state && size > after; }

truncate -s 64M disk && mkfs.ext4 -q disk
on disk import
on cut look
run containerd --version
cat state
echo "bytes in the file: $(< before) before the cut; expected the same after it, seen $(< after)"
[ "$(< before) $(< after)" = "100000 0" ] && grep -q ' complete .* true' state || { echo "the behaviour has changed"; exit 1; }
