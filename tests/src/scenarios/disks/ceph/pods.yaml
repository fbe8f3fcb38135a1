# The pod `osd` has the privileges, host paths and ceph-volume commands with which Rook prepares and runs an OSD.
apiVersion: v1
kind: Pod
metadata: {name: osd}
spec:
  terminationGracePeriodSeconds: 5
  securityContext: {runAsUser: 0, runAsGroup: 0}
  containers:
    - name: main
      image: corten.local/ceph:v1
      securityContext: {privileged: true}
      env:
        - {name: DISK, value: /dev/disk/by-id/virtio-disk1}
        - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
      args:
        - -euc
        - |
          mkdir -p /var/lib/ceph/bootstrap-osd /var/lib/ceph/osd/ceph-1 /var/log/ceph /var/run/ceph
          disk=$(realpath "$DISK")
          if [ "$(lsblk --noheadings --output FSTYPE "$disk")" != ceph_bluestore ]; then
            ceph-volume inventory --format json "$disk" > /rook/inventory.json
            ceph auth get client.bootstrap-osd -o /var/lib/ceph/bootstrap-osd/ceph.keyring
            ceph-volume raw prepare --bluestore --data "$disk"
            cp /var/lib/ceph/osd/ceph-1/keyring /rook/
          fi
          ceph-volume raw activate --device "$disk" --no-systemd --no-tmpfs
          exec ceph-osd --foreground --id 1 --keyring /rook/keyring --crush-location "root=pods host=node" \
            --public-addr "$POD_IP"
      volumeMounts:
        - {name: devices, mountPath: /dev}
        - {name: udev, mountPath: /run/udev}
        - {name: root, mountPath: /rootfs, readOnly: true}
        - {name: rook, mountPath: /rook}
  volumes:
    - {name: devices, hostPath: {path: /dev}}
    - {name: udev, hostPath: {path: /run/udev}}
    - {name: root, hostPath: {path: /}}
    - {name: rook, hostPath: {path: /var/lib/rook}}
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  hostNetwork: true
  terminationGracePeriodSeconds: 10
  securityContext: {runAsUser: 0, runAsGroup: 0}
  containers:
    - name: main
      image: corten.local/ceph:v1
      securityContext: {privileged: true}
      args: [-c, sleep infinity]
      volumeMounts:
        - {name: devices, mountPath: /dev}
        - {name: sys, mountPath: /sys}
        - {name: modules, mountPath: /lib/modules, readOnly: true}
  volumes:
    - {name: devices, hostPath: {path: /dev}}
    - {name: sys, hostPath: {path: /sys}}
    - {name: modules, hostPath: {path: /lib/modules}}
