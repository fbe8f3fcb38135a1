#!/usr/bin/env bash
# FRR resets a BGP session when its neighbor switches BFD off in good order.
#
# Seen with FRR 10.3 and BIRD 2.17 of Debian 13.
#
# Expected: the state AdminDown says nothing about the path, so BGP stays up (RFC 5882, section 3.2), as in BIRD.
# Seen:     FRR ends the session at once with the notification 6/10 (BFD Down).
#
# A speaker that wants a graceful restart must therefore close its connection before it ends BFD.
#
# Needs root, mmdebstrap and iproute2. Fails if the behaviour has changed.
set -euo pipefail
if [ $# = 0 ]; then
    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT
    mmdebstrap --quiet --variant=extract --include=frr=10.3-3+deb13u1,bird2=2.17.6-0+deb13u1 trixie "$folder"
    for router in bird frr; do
        unshare --mount --net --pid --fork --mount-proc bash "$0" "$folder" $router
    done | tee "$folder/seen"
    printf '%s\n' 'bird: the session stays' 'frr: the session is reset' | diff - "$folder/seen" && exit
    echo "the behaviour has changed"
    exit 1
fi
cd "$1"
for name in lib lib64; do [ -e $name ] || ln -s usr/$name $name; done
mkdir -p dev proc var && mount --bind /dev dev && mount -t proc proc proc && mount -t tmpfs tmpfs var
mkdir -p {etc,run,var/run,var/lib}/frr/{node,router} var/tmp
touch etc/frr/{node,router}/vtysh.conf
echo root:x:0:0::/: >etc/passwd
printf '%s\n' root:x:0: frrvty:x:0:root >etc/group
rm etc/pam.d/* && printf '%s sufficient pam_permit.so\n' auth account >etc/pam.d/frr

touch var/node var/router && unshare --net=var/node true && unshare --net=var/router true
ip link add eth0 netns "$PWD/var/node" type veth peer eth0 netns "$PWD/var/router"
for side in router:1 node:2; do
    nsenter --net="var/${side%:*}" sh -c "ip address add 10.0.0.${side#*:}/24 dev eth0 && ip link set eth0 up"
done
on() { nsenter --net="var/$1" chroot . "${@:2}"; }
# frr SIDE DAEMON CONFIGURATION
frr() {
    for daemon in mgmtd zebra bfdd $2; do on "$1" /lib/frr/$daemon -d -N "$1" -u root -g root &>/dev/null; done
    tr ';' '\n' <<<"$3" >var/frr.conf && on "$1" vtysh -N "$1" --no-fork -f /var/frr.conf &>/dev/null
}
# bird SIDE OWN-NUMBER OTHER-NUMBER SESSION-OPTIONS OTHER-PROTOCOLS
bird() {
    echo "router id 10.0.0.$2; log \"/var/$1.log\" all; debug protocols { states }; protocol device {} $5
        protocol bgp { local as 6500$2; neighbor 10.0.0.$3 as 6500$3; $4 ipv4 { import none; export none; }; }" >"var/$1.conf"
    on "$1" bird -c "/var/$1.conf" -s "/var/$1.socket"
}

# The node's BGP and BFD are separate programs, so only the router can connect the two.
bird node 2 1 '' ''
frr node '' 'bfd;peer 10.0.0.1'
if [ "$2" = bird ]; then
    bird router 1 2 'bfd;' 'protocol bfd {}'
else
    frr router bgpd 'router bgp 65001;neighbor 10.0.0.2 remote-as 65002;neighbor 10.0.0.2 bfd'
fi
sleep 20
on node birdc -s /var/node.socket show protocols | grep Established >/dev/null
on node vtysh -N node -c 'show bfd peers' | grep 'Status: up' >/dev/null
: >var/node.log
on node vtysh -N node -c configure -c bfd -c 'peer 10.0.0.1' -c shutdown
sleep 5
cat var/node.log >&2
if grep -q 'Received: ' var/node.log; then echo "$2: the session is reset"; else echo "$2: the session stays"; fi
