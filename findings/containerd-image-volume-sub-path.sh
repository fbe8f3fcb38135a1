#!/usr/bin/env bash
# containerd 2.1 mounts the whole image when it is asked for one folder of an image volume, and reports success.
#
# Seen with containerd 2.1.9 and runc 1.3.6 of Debian testing.
#
# Expected: a CRI mount with `image` and `image_sub_path: "wanted"` shows that folder, or the container is refused.
# Seen:     the container starts, and the mount shows the root of the image.
#
# Why: 2.1 implements image volumes, but never reads the field; 2.2 does. CRI has no feature by which a kubelet could
# tell the two apart, so a pod with `subPath` gets other files than it asked for.
#
# Needs root, mmdebstrap, python3 and curl with HTTP/2. Fails if the behaviour has changed.
set -euo pipefail
[ -n "${IS_ISOLATED:-}" ] || IS_ISOLATED=1 exec unshare --mount --net --pid --fork --mount-proc "$0" "$(
    folder=$(mktemp -d)
    # The signature of a testing suite expires after a week.
    mmdebstrap --quiet --variant=extract --aptopt='Acquire::Check-Valid-Until "false"' \
        --include=containerd=2.1.9+ds1-5,runc=1.3.6+ds1-1,busybox-static forky "$folder/root" >&2
    echo "$folder"
)"
cd "$1"
trap 'umount --lazy root && cd / && rm -rf "$1"' EXIT

mkdir -p layer/wanted archive root/{old,proc,sys,dev,run,tmp,var/lib}
cp root/usr/bin/busybox layer/ && touch layer/wanted/file
tar -C layer -cf archive/layer.tar .
layer=sha256:$(sha256sum archive/layer.tar | cut -d' ' -f1)
echo '{"architecture":"amd64","os":"linux","config":{"Entrypoint":["/busybox","sleep","60"]},
    "rootfs":{"type":"layers","diff_ids":["'"$layer"'"]}}' > archive/config.json
echo '[{"Config":"config.json","RepoTags":["example.com/data:1"],"Layers":["layer.tar"]}]' > archive/manifest.json
tar -C archive -cf root/image.tar .
cat > root/config.toml <<TOML
version = 3
plugins."io.containerd.cri.v1.images".pinned_images.sandbox = "example.com/data:1"
plugins."io.containerd.cri.v1.runtime".restrict_oom_score_adj = true
plugins."io.containerd.cri.v1.runtime".disable_apparmor = true
TOML

# The programs run in the root of their own release.
[ -e root/lib64 ] || ln -s usr/lib64 root/lib64
touch root/etc/{hosts,resolv.conf}
mount --bind root root
for path in proc sys dev; do mount --rbind /$path root/$path; done
for path in run var/lib; do mount -t tmpfs tmpfs root/$path; done
unshare --mount sh -c 'cd root && pivot_root . old && exec /usr/bin/containerd --config /config.toml' 2> log &
chroot root containerd --version
for _ in $(seq 200); do [ -S root/run/containerd/containerd.sock ] || sleep 0.1; done
chroot root ctr --connect-timeout 20s --namespace k8s.io images import --local /image.tar > /dev/null

python3 - <<'PYTHON'
import subprocess, sys, time

def message(*fields):
    """Encodes pairs of a field's number and its value: a small number, a text or a message."""
    varint = lambda n: bytes([n]) if n < 128 else bytes([n & 127 | 128]) + varint(n >> 7)
    def field(number, value):
        if isinstance(value, int):
            return varint(number << 3) + varint(value)
        value = value.encode() if isinstance(value, str) else value
        return varint(number << 3 | 2) + varint(len(value)) + value
    return b"".join(field(*pair) for pair in zip(fields[::2], fields[1::2]))

def call(method, *fields):
    """Returns the first field of the answer, which must be shorter than 128 bytes."""
    body = message(*fields)
    for _ in range(50):
        done = subprocess.run(
            ["curl", "-s", "-D/dev/stderr", "--http2-prior-knowledge", "--noproxy", "*", "--data-binary", "@-",
             "--unix-socket", "root/run/containerd/containerd.sock", "-Hcontent-type:application/grpc", "-Hte:trailers",
             f"http://localhost/runtime.v1.RuntimeService/{method}"],
            input=b"\0" + len(body).to_bytes(4, "big") + body, capture_output=True)
        if b"grpc-status: 0" in done.stderr:
            return done.stdout[7:7 + sum(done.stdout[6:7])].decode()
        # CRI starts later than the socket, and learns of the image by an event.
        time.sleep(0.2)
    sys.exit(f"{method}: {done.stderr.decode()}")

image = message(1, "example.com/data:1")
# linux: cgroup_parent, and security_context.namespace_options.network NODE
pod = message(1, message(1, "pod", 2, "uid", 3, "default"), 8, message(1, "/", 2, message(1, message(1, 2))))
sandbox = call("RunPodSandbox", 1, pod)
try:
    # container_path, readonly, image, image_sub_path
    mount = message(1, "/volume", 3, 1, 9, image, 10, "wanted")
    container = call("CreateContainer", 1, sandbox, 2, message(1, message(1, "c"), 2, image, 7, mount), 3, pod)
    call("StartContainer", 1, container)
    seen = call("ExecSync", 1, container, 2, "/busybox", 2, "ls", 2, "/volume").split()
finally:
    call("RemovePodSandbox", 1, sandbox)
print(f"in the volume: expected ['file'], seen {seen}")
sys.exit(0 if seen == ["busybox", "wanted"] else "the behaviour has changed")
PYTHON
