#!/usr/bin/env bash
# A new IPv6 address cannot be bound at once, even on an interface whose duplicate address detection is switched off.
#
# Seen with Linux 6.1, in QEMU 10.0.2.
#
# Expected: with accept_dad=0, an address is usable when the kernel has acknowledged it.
# Seen:     bind fails with EADDRNOTAVAIL, and succeeds a moment later. With the flag IFA_F_NODAD it succeeds at once.
#
# Why: every address without the flag starts as tentative. The sysctl is read by a kernel worker, which then ends that
# state. A program that speaks netlink itself can be faster; here real-time priority on one processor makes sure of it.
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
cp bin/busybox lib/modules/*/kernel/drivers/net/veth.ko root

gcc -static -o root/add-and-bind -x c - <<'C'
#include <arpa/inet.h>
#include <errno.h>
#include <linux/rtnetlink.h>
#include <net/if.h>
#include <sched.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>
static void try(const char *name, const char *address, int flags) {
    struct sockaddr_in6 local = {AF_INET6};
    inet_pton(AF_INET6, address, &local.sin6_addr);
    struct { struct nlmsghdr header; struct ifaddrmsg body; struct rtattr attribute; struct in6_addr address; } add = {
        {sizeof add, RTM_NEWADDR, NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE},
        {AF_INET6, 64, flags, 0, if_nametoindex("veth0")}, {RTA_LENGTH(16), IFA_LOCAL}, local.sin6_addr};
    struct { struct nlmsghdr header; struct nlmsgerr body; } reply;
    int netlink = socket(AF_NETLINK, SOCK_RAW, NETLINK_ROUTE), errors[2];
    if (write(netlink, &add, sizeof add) < 0 || read(netlink, &reply, sizeof reply) < 0 || reply.body.error) return;
    // The pause is much shorter than the second that detection would take.
    for (int turn = 0; turn < 2; turn++, usleep(200000))
        errors[turn] = bind(socket(AF_INET6, SOCK_STREAM, 0), (void *)&local, sizeof local) ? errno : 0;
    printf("%s: at once %s, later %s\n", name, strerror(errors[0]), strerror(errors[1]));
}
int main(void) {
    if (sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){1})) return perror("priority"), 1;
    try("accept_dad=0", "fd00::1", 0);
    try("IFA_F_NODAD", "fd00::2", IFA_F_NODAD);
}
C
cat >root/init <<'INIT'
#!/busybox sh
/busybox mkdir -p /bin /proc && /busybox --install -s /bin && export PATH=/bin
mount -t proc proc /proc && insmod veth.ko
sysctl -qw net.ipv6.conf.all.accept_dad=0 net.ipv6.conf.default.accept_dad=0
ip link add type veth && ip link set veth0 up && ip link set veth1 up
sleep 2
/add-and-bind
reboot -f
INIT
chmod +x root/init
(cd root && find . | ./busybox cpio -o -H newc >../initrd 2>/dev/null)
timeout 300 usr/bin/qemu-system-x86_64 -L usr/share/qemu -L usr/share/seabios -machine q35 -m 256 -nodefaults \
    -display none -serial file:log -no-reboot -kernel boot/vmlinuz-* -initrd initrd -append 'console=ttyS0 panic=-1 quiet'

tr -d '\r' <log | grep -a 'at once' | tee seen || cat log
diff - seen <<'SEEN' || { echo "the behaviour has changed"; exit 1; }
accept_dad=0: at once Cannot assign requested address, later Success
IFA_F_NODAD: at once Success, later Success
SEEN
