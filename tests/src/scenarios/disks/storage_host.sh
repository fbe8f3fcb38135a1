# The steps of the scenario `storage_host`, for BusyBox in a privileged pod. `$1` names one. Every failure is printed.
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
IQN=iqn.2026-01.dev.corten.test
NQN=nqn.2026-01.dev.corten.test:disk
PORTAL=127.0.0.1:3260

check() {
    output=$("$@" 2>&1) || echo "FAILED: $*: exit code $?: $output"
}
# says TEXT COMMAND...
says() {
    text=$1
    shift
    output=$("$@" 2>&1) && echo "$output" | grep -qF -- "$text" || echo "FAILED: $*: expected $text: $output"
}
appears() {
    for _ in $(seq 40); do
        [ -e "$1" ] && return
        sleep 0.5
    done
    echo "FAILED: no $1 among:" /dev/disk/*/*
}
put() {
    printf %s "$2" > "$1" || echo "FAILED: writing $2 to $1"
}

# The ways in which drivers call the host. `env` keeps BusyBox from running its own program of that name.
host() { nsenter -t 1 -m -n -i /usr/bin/env "$@"; }
# iscsid has a child of its name during a login.
longhorn() { nsenter -t "$(pidof iscsid | grep -o "[0-9]*$")" -m -n /usr/bin/env "$@"; }
democratic() { chroot /host /usr/bin/env -i PATH="$PATH" "$@"; }
topolvm() { nsenter -m -u -i -n -p -t 1 /sbin/lvm "$@"; }

# iscsi_target NAME LUN...
iscsi_target() {
    name=$1
    shift
    group=/config/target/iscsi/$IQN:$name/tpgt_1
    check mkdir -p "$group/np/$PORTAL"
    for lun; do
        store=/config/target/core/fileio_0/$name$lun
        check mkdir -p "$store" "$group/lun/lun_$lun"
        check truncate -s 64M "/targets/$name$lun"
        put "$store/control" "fd_dev_name=/targets/$name$lun,fd_dev_size=67108864"
        put "$store/wwn/vpd_unit_serial" "$(cat /proc/sys/kernel/random/uuid)"
        put "$store/enable" 1
        check ln -s "$store" "$group/lun/lun_$lun/disk"
    done
    put "$group/attrib/generate_node_acls" 1
    put "$group/attrib/demo_mode_write_protect" 0
    put "$group/attrib/authentication" 0
    put "$group/enable" 1
}

# It admits only the machine's own name.
nvme_target() {
    subsystem=/config/nvmet/subsystems/$NQN
    client=/config/nvmet/hosts/$(cat /host/etc/nvme/hostnqn)
    port=/config/nvmet/ports/1
    check mkdir -p "$subsystem/namespaces/1" "$client" $port
    check ln -s "$client" "$subsystem/allowed_hosts/machine"
    check truncate -s 64M /targets/nvme
    put "$subsystem/attr_serial" test
    put "$subsystem/namespaces/1/device_path" /targets/nvme
    put "$subsystem/namespaces/1/enable" 1
    put $port/addr_trtype tcp
    put $port/addr_adrfam ipv4
    put $port/addr_traddr 127.0.0.1
    put $port/addr_trsvcid 4420
    check ln -s "$subsystem" $port/subsystems/disk
}

targets() {
    check mkdir /config
    check mount -t configfs none /config
    iscsi_target longhorn 1
    iscsi_target volumes 1 2
    # Only the last one asks for CHAP.
    put "$group/auth/userid" user
    put "$group/auth/password" secret-password
    put "$group/attrib/authentication" 1
    nvme_target
}

as_longhorn() {
    says "iscsiadm version" longhorn iscsiadm --version
    says dm_crypt cat /proc/modules
    says CONFIG_NFS_V4_1=y grep NFS_V4_1 "/host/boot/config-$(uname -r)"
    says "$IQN:longhorn" longhorn iscsiadm -m discovery -t sendtargets -p $PORTAL
    check longhorn iscsiadm -m node -T $IQN:longhorn -p $PORTAL --login
    disk=/dev/disk/by-path/ip-$PORTAL-iscsi-$IQN:longhorn-lun-1
    appears $disk
    says "Attached scsi disk sd" longhorn iscsiadm -m session -P 3
    says "$(cut -d= -f2 /host/etc/iscsi/initiatorname.iscsi)" democratic iscsiadm -m session -P 1
    appears "/dev/disk/by-id/scsi-3$(cut -d. -f2 "/sys/block/$(basename "$(readlink $disk)")/device/wwid")"

    echo password > /host/run/key
    check host cryptsetup -q luksFormat --pbkdf pbkdf2 --pbkdf-force-iterations 1000 $disk /run/key
    appears "/dev/disk/by-uuid/$(host blkid -p -s UUID -o value $disk)"
    check host cryptsetup luksOpen --key-file /run/key $disk secret
    says crypt host dmsetup table secret
    appears /dev/disk/by-id/dm-name-secret
    check host cryptsetup luksClose secret
    check democratic iscsiadm -m node -T $IQN:longhorn -p $PORTAL --logout

    check mkdir /host/run/share
    check host mount -t nfs -o vers=4.1,noresvport,proto=tcp,timeo=100,retry=0 10.0.2.2:/share /run/share
    says vers=4.1 host findmnt /run/share
    put /host/run/share/greeting hello
    check host umount /run/share
    for name in ceph rbd vfio_pci uio_pci_generic; do
        check host /sbin/modprobe $name
    done
}

over_nvme() {
    check democratic nvme connect --transport tcp --traddr 127.0.0.1 --trsvcid 4420 --nqn $NQN
    disk=/dev/disk/by-id/nvme-Linux_test_1
    appears $disk
    check host mkfs.ext4 -q -L "over tcp" $disk
    appears '/dev/disk/by-label/over\x20tcp'
    check mkdir /host/run/nvme-disk
    check host mount $disk /run/nvme-disk
    says trimmed host fstrim -v /run/nvme-disk
    check host umount /run/nvme-disk
    says "1 controller" democratic nvme disconnect --nqn $NQN
}

as_topolvm() {
    disk=/dev/disk/by-id/virtio-disk1
    appears $disk
    check topolvm vgcreate pool $disk
    check topolvm lvcreate -n thick -L 16777216b -W y -y pool
    check topolvm lvcreate -T pool/thin -L 32m
    check topolvm lvcreate -T pool/thin -n sparse -V 67108864b -W y -y
    check topolvm lvresize -L 33554432b pool/thick
    says '"lv_name":"sparse"' topolvm lvs --reportformat json
    for name in thick sparse; do
        check test -b /dev/pool/$name
        put /dev/pool/$name "data of $name"
    done
    check sync /dev/pool/thick /dev/pool/sparse
}

# As ceph-volume reads them.
has_records() {
    for file in /sys/class/block/*/dev; do
        record=/host/run/udev/data/b$(cat "$file")
        appears "$record"
        grep -E '^E:.*=.*=|^[^:]*$' "$record" && echo "FAILED: $record cannot be parsed"
    done
    appears /dev/disk/by-partlabel/DATA
    appears "/dev/disk/by-partuuid/$(host blkid -p -s PART_ENTRY_UUID -o value /dev/disk/by-partlabel/DATA)"
    says LVM2_member host lsblk -n -o FSTYPE /dev/disk/by-id/virtio-disk1
}

no_session() {
    says "data of a disk" head -c 14 /targets/volumes2
    host iscsiadm -m session && echo "FAILED: a session is left"
}

before_reboot() {
    cp /host/etc/iscsi/initiatorname.iscsi /targets/name
    says "$IQN:longhorn" host iscsiadm -m node
    sync
}

after_reboot() {
    check cmp /host/etc/iscsi/initiatorname.iscsi /targets/name
    check pidof iscsid
    host iscsiadm -m node && echo "FAILED: a record is left"
    for name in thick sparse; do
        says "data of $name" head -c 20 /dev/pool/$name
    done
    host sh -c : && echo "FAILED: the machine has a shell"
}

"$1" 2>&1
echo "end of $1"
