#!/usr/bin/env bash
# Ctrl-C takes the disk away from a virtual machine, although both nbdkit and QEMU have gone into the background.
#
# Seen with nbdkit 1.32.5.
#
# Expected: a server that forks into the background leaves its caller's process group, as QEMU does with -daemonize.
# Seen:     nbdkit stays in it, and ends on the interrupt that a terminal sends to that group. Whoever starts nbdkit
#           from a longer-running command must give it a group of its own.
#
# Needs Debian 12 with apt, and the libraries that nbdkit links. Fails if the behaviour has changed.
set -euo pipefail
folder=$(mktemp -d)
trap '[ ! -s "$folder/pid" ] || kill "$(cat "$folder/pid")" 2>/dev/null || true; rm -rf "$folder"' EXIT
cd "$folder"
apt-get download -o APT::Sandbox::User=root nbdkit=1.32.5-1 >/dev/null
dpkg -x nbdkit_1.32.5-1_*.deb root

# The caller has a process group of its own, as a shell would give it.
caller=$(setsid --wait sh -c 'root/usr/bin/nbdkit --unix "$PWD/socket" --pidfile "$PWD/pid" \
    "$PWD"/root/usr/lib/*/nbdkit/plugins/nbdkit-memory-plugin.so 1M >/dev/null && echo $$')
for _ in $(seq 50); do [ -s pid ] || sleep 0.1; done
read -r server _ _ _ group _ <"/proc/$(cat pid)/stat"
echo "the caller's process group is $caller; nbdkit, process $server, is in group $group"
[ "$group" = "$caller" ] || { echo "the behaviour has changed"; exit 1; }

kill -INT -- "-$caller"
is_running() { grep -qs '^State:\s*[RSD]' "/proc/$server/status"; }
for _ in $(seq 50); do ! is_running || sleep 0.1; done
! is_running || { echo "the behaviour has changed"; exit 1; }
echo "an interrupt for the caller's group has ended nbdkit"
rm pid
