#!/usr/bin/env bash
# The manager of Debian 13's Ceph cannot load its modules, so `ceph fs volume` and ceph-csi's CephFS driver fail.
#
# Seen with Ceph 18.2.7+ds-1+deb13u1 and python3-bcrypt of Debian 13.
#
# Expected: a manager that is installed with its dependencies serves the modules that Ceph calls "always on".
# Seen:     it runs each module in a Python subinterpreter. Nearly all of them import bcrypt through mgr_util.py, and
#           bcrypt refuses every interpreter but the first: "PyO3 modules ... may only be initialized once per
#           interpreter process". With an empty bcrypt.py in the manager's directory, the same command works.
#
# Needs root, iproute2 and mmdebstrap. Fails if the behaviour has changed.
set -euo pipefail
if [ -z "${ROOT:-}" ]; then
    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT
    version=18.2.7+ds-1+deb13u1
    mmdebstrap --quiet --variant=extract --include="base-files,dash,ceph-mon=$version,ceph-mgr=$version" \
        trixie "$folder/root"
    ROOT=$folder/root unshare --mount --net --pid --fork bash "$0"
    exit
fi

ip link set lo up
mount --rbind /dev "$ROOT/dev"
mount -t proc proc "$ROOT/proc"
mkdir -p "$ROOT"/{etc/ceph,run/ceph,var/log/ceph,var/lib/ceph/mgr/ceph-{a,b}}
cat > "$ROOT/etc/ceph/ceph.conf" <<END
[global]
fsid = $(cat /proc/sys/kernel/random/uuid)
mon_host = 127.0.0.1
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
mon_data_avail_crit = 0
END
in_root() { timeout 60 chroot "$ROOT" "$@"; }
in_root ceph-mon --version
in_root ceph-mon --mkfs --id a
in_root ceph-mon --id a

# Starts the manager $1, prints its answer to a command of the module "volumes", and stops it.
ask_manager() {
    chroot "$ROOT" ceph-mgr --foreground --id "$1" >/dev/null 2>&1 &
    for _ in $(seq 120); do
        in_root ceph mgr stat | tr -d ' \n' | grep -q "\"available\":true,\"active_name\":\"$1\"" && break
        sleep 1
    done
    in_root ceph fs volume ls 2>&1 | tail -n 1 || true
    kill $!
    in_root ceph mgr fail "$1"
}

as_packaged=$(ask_manager a)
touch "$ROOT/usr/share/ceph/mgr/bcrypt.py"
without_bcrypt=$(ask_manager b)
echo "as packaged:    $as_packaged"
echo "without bcrypt: $without_bcrypt"
[[ $as_packaged == *volumes*PyO3* && $without_bcrypt == '[]' ]] || { echo "the behaviour has changed" >&2; exit 1; }
