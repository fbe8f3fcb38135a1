# Creates a Ceph cluster with one server of each kind, and runs it until this shell is killed. `$1` is the address on
# which the servers listen.
set -eu
mkdir -p /etc/ceph /var/run/ceph /var/log/ceph
mkdir -p /var/lib/ceph/mgr/ceph-a /var/lib/ceph/mds/ceph-a /var/lib/ceph/osd/ceph-0
# ceph-volume gives its files to this user.
echo ceph:x:167:167::/var/lib/ceph:/bin/sh >> /etc/passwd
echo ceph:x:167: >> /etc/group
# Nothing here needs bcrypt, which would break the manager. See findings/ceph-mgr-loads-no-modules.sh.
touch /usr/share/ceph/mgr/bcrypt.py

cat > /etc/ceph/ceph.conf <<END
[global]
fsid = 0f3c6a52-7d1e-4b8a-9c25-6e4d8b1a7f30
mon_host = $1
auth_allow_insecure_global_id_reclaim = false
mon_data_avail_crit = 0
mgr_initial_modules =
osd_pool_default_size = 1
osd_pool_default_pg_num = 4
osd_pool_default_pg_autoscale_mode = off
osd_crush_chooseleaf_type = 0
osd_op_queue = wpq
# Emulated machines stand still for many seconds.
osd_heartbeat_grace = 120
END

admin=/etc/ceph/ceph.client.admin.keyring
ceph-authtool --create-keyring $admin --gen-key --name client.admin \
    --cap mon 'allow *' --cap mgr 'allow *' --cap osd 'allow *' --cap mds 'allow *'
ceph-authtool --create-keyring /tmp/keyring --gen-key --name mon. --cap mon 'allow *' --import-keyring $admin
ceph-mon --mkfs --id a --keyring /tmp/keyring --public-addr "$1"
ceph-mon --id a

ceph auth get-or-create mgr.a mon 'allow profile mgr' osd 'allow *' mds 'allow *' -o /var/lib/ceph/mgr/ceph-a/keyring
ceph-mgr --id a --public-addr "$1"

uuid=$(cat /proc/sys/kernel/random/uuid)
ceph osd new "$uuid"
ceph auth get-or-create osd.0 mon 'allow profile osd' mgr 'allow profile osd' osd 'allow *' \
    -o /var/lib/ceph/osd/ceph-0/keyring
ceph-osd --id 0 --mkfs --osd-uuid "$uuid" --bluestore-block-size 8G
ceph-osd --id 0 --public-addr "$1"

ceph auth get-or-create mds.a mon 'allow profile mds' mgr 'allow profile mds' osd 'allow *' mds 'allow *' \
    -o /var/lib/ceph/mds/ceph-a/keyring
ceph-mds --id a --public-addr "$1"

touch /started
exec sleep infinity
