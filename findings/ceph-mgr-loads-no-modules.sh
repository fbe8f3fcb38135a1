#!/usr/bin/env bash
# The manager of Debian 13's Ceph cannot load its module "volumes", which ceph-csi needs for CephFS.
#
# Seen with Ceph 18.2.7+ds-1+deb13u1 and python3-bcrypt of Debian 13.
#
# Expected: a manager that is installed with its dependencies serves the modules that Ceph calls "always on".
# Seen:     it loads each module in a Python subinterpreter. Their base class imports bcrypt through mgr_util.py, and
#           bcrypt fails there with "PyO3 modules do not yet support subinterpreters". `ceph fs volume ls` then answers
#           "invalid command". With an empty bcrypt.py in the manager's directory, it works.
#
# Needs root, iproute2 and mmdebstrap. Fails if the behaviour has changed.
set -euo pipefail
if [ -z "${CEPH_FINDING_ROOT:-}" ]; then
    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT
    version=18.2.7+ds-1+deb13u1
    mmdebstrap --quiet --variant=extract --include="base-files,dash,ceph-mon=$version,ceph-mgr=$version" \
        trixie "$folder/root"
    CEPH_FINDING_ROOT=$folder/root unshare --mount --net --pid --fork bash "$0"
    exit
fi

ip link set lo up
mount --rbind /dev "$CEPH_FINDING_ROOT/dev"
mount -t proc proc "$CEPH_FINDING_ROOT/proc"
mkdir -p "$CEPH_FINDING_ROOT"/{etc/ceph,run/ceph,var/log/ceph,var/lib/ceph/mgr/ceph-{a,b}}
cat > "$CEPH_FINDING_ROOT/etc/ceph/ceph.conf" <<END
[global]
fsid = $(cat /proc/sys/kernel/random/uuid)
mon_host = 127.0.0.1
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
mon_data_avail_crit = 0
osd_erasure_code_plugins =
END
in_root() { timeout 60 chroot "$CEPH_FINDING_ROOT" "$@"; }
in_root ceph-mon --version
in_root ceph-mon --mkfs --id a
in_root ceph-mon --id a

# Starts the manager $1, prints its answer to a command of the module "volumes", and stops it.
ask_manager() {
    chroot "$CEPH_FINDING_ROOT" ceph-mgr --foreground --id "$1" >/dev/null 2>&1 &
    for _ in $(seq 30); do
        in_root ceph mgr stat | tr -d ' \n' | grep -q "\"available\":true,\"active_name\":\"$1\"" && break
        sleep 2
    done
    in_root ceph fs volume ls 2>&1 | tail -n 1 || true
    kill $!
    in_root ceph mgr fail "$1"
}

as_packaged=$(ask_manager a)
reason=$(grep -A 12 "Loading python module 'volumes'" "$CEPH_FINDING_ROOT/var/log/ceph/ceph-mgr.a.log" | grep -m 1 ImportError || true)
touch "$CEPH_FINDING_ROOT/usr/share/ceph/mgr/bcrypt.py"
without_bcrypt=$(ask_manager b)
echo "as packaged:    $as_packaged"
echo "in its log:     $reason"
echo "without bcrypt: $without_bcrypt"
[[ $as_packaged == *'invalid command' && $reason == *subinterpreters* && $without_bcrypt == '[]' ]] || {
    echo "the behaviour has changed" >&2
    exit 1
}
