#!/usr/bin/env bash
# An SCTP association ends after a few seconds if both hosts have the same address on their loopback interface.
#
# Seen with Linux 6.1, in QEMU 10.0.2. Such an address is common on nodes: a local DNS cache, or a direct-return VIP.
#
# Expected: as with TCP, an address that neither end names has no effect on a connection.
# Seen:     the association starts and carries data, and is then reset.
#
# Why: an unbound socket announces all private addresses of its host as further paths, also those on `lo`. The peer
# tests each with a HEARTBEAT. That to the shared address reaches the peer itself, which answers with an ABORT.
# Sockets that are bound to one address announce no other.
#
# Needs Debian 12 with backports, QEMU's libraries and gcc. Fails if the behaviour has changed.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
qemu=1:10.0.2+ds-2+deb13u1~bpo12+1
apt-get download -o APT::Sandbox::User=root qemu-system-{x86,common,data}=$qemu seabios=1.16.3-2~bpo12+1 \
    busybox-static=1:1.35.0-4+deb12u1+b1 linux-image-6.1.0-59-cloud-amd64=6.1.195-1 >/dev/null
for package in *.deb; do
    dpkg-deb --extract "$package" .
done
mkdir root
cp bin/busybox root
find lib/modules -regextype egrep -regex '.*/(sctp|veth|libcrc32c|(ip6_)?udp_tunnel)\.ko' -exec cp {} root \;

# talk SERVER [CLIENT]: a server and a client in two network namespaces exchange a byte, for twelve seconds.
gcc -static -o root/talk -x c - <<'C'
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <sched.h>
#include <stdio.h>
#include <unistd.h>
int main(int count, char **words) {
    struct sockaddr_in server = {AF_INET, htons(80), {inet_addr(words[1])}}, client = {AF_INET};
    int listener = socket(AF_INET, SOCK_STREAM, IPPROTO_SCTP);
    if (bind(listener, (void *)&server, sizeof server) || listen(listener, 1)) return perror("listen"), 1;
    if (setns(open("/proc/1/ns/net", O_RDONLY), 0)) return perror("setns"), 1;
    int near = socket(AF_INET, SOCK_STREAM, IPPROTO_SCTP);
    if (count > 2) client.sin_addr.s_addr = inet_addr(words[2]);
    if (bind(near, (void *)&client, sizeof client) || connect(near, (void *)&server, sizeof server))
        return perror("connect"), 1;
    int far = accept(listener, 0, 0), second = 0;
    char byte = 0;
    for (; second < 12 && send(near, &byte, 1, MSG_NOSIGNAL) == 1 && read(far, &byte, 1) == 1; second++) sleep(1);
    puts(second == 12 ? "lasts" : second > 0 ? "ends" : "carries nothing");
}
C
cat >root/init <<'INIT'
#!/busybox sh
/busybox mkdir -p /bin /dev /proc && /busybox --install -s /bin && export PATH=/bin
mount -t proc proc /proc && mount -t devtmpfs dev /dev
for module in libcrc32c udp_tunnel ip6_udp_tunnel sctp veth; do insmod $module.ko; done
unshare -n sleep 600 &
peer=$!
there() { nsenter -t $peer -n "$@"; }
sleep 1
ip link add type veth && ip link set veth1 netns $peer
ip address add 10.0.0.1/24 dev veth0 && ip link set veth0 up && ip link set lo up
there sh -c 'ip address add 10.0.0.2/24 dev veth1 && ip link set veth1 up && ip link set lo up'
echo "no shared address: $(there /talk 10.0.0.2)"
ip address add 10.96.0.10/32 dev lo && there ip address add 10.96.0.10/32 dev lo
echo "shared address, bound client: $(there /talk 10.0.0.2 10.0.0.1)"
echo "shared address, unbound client: $(there /talk 10.0.0.2)"
reboot -f
INIT
chmod +x root/init
(cd root && find . | ./busybox cpio -o -H newc >../initrd 2>/dev/null)
timeout 300 usr/bin/qemu-system-x86_64 -L usr/share/qemu -L usr/share/seabios -machine q35 -m 256 -nodefaults \
    -display none -serial file:log -no-reboot -kernel boot/vmlinuz-* -initrd initrd -append 'console=ttyS0 panic=-1 quiet'

tr -d '\r' <log | grep -a 'address.*: ' | tee seen || cat log
diff - seen <<'SEEN' || { echo "the behaviour has changed"; exit 1; }
no shared address: lasts
shared address, bound client: lasts
shared address, unbound client: ends
SEEN
