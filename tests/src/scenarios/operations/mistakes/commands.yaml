# Every command of cortenctl. table.rs describes the fields, and lab.rs the variables. The rows run in this order.

harmless: [
  alerts, bgp, boots, machines,
  boot-report, check-ingress, check-upgrade, cluster diff, cluster export, completion, credentials revoked, dashboard,
  describe device, disks list, dmesg, events, gen addon, gen config, gen manifest, gen recovery-file, gen schema,
  gen secrets, gen upgrade-key,
  get config, get devices, get layers, health, images list, kubeconfig, links, logs, memory, mounts, netstat, pcap,
  processes, services list, store backups, store fetch, store members, store snapshot, store status, support, time,
  token list, top, validate, version, volumes backups, volumes list
  ]

mutating:
  # Scenario one_command has blank machines for these two.
  - command: cluster create
    meant: e2emistakes --dir . --control-plane $AT_FIRST --kubeconfig merged
    unaimed: true
    call: Kubeconfig
    misspelt: [--yes e2emistake --control-plane $AT_FIRST --kubeconfig merged, belongs to another cluster]
    mistakes:
      - [--yes e2emistakes --dir $OTHER --control-plane $AT_FIRST --kubeconfig merged, not to e2emistakes]
      - [--yes e2emistakes --dir . --control-plane $AT_FIRST --kubeconfig worker.yaml, not a kubeconfig]
    asks: create cluster e2emistakes

  - command: cluster add
    meant: e2emistakes --dir . --control-plane $AT_FIRST
    unaimed: true
    call: GetConfig
    misspelt: [--yes e2emistake --control-plane $AT_FIRST, must name the cluster's directory]
    mistakes:
      - [--yes e2emistakes --dir . --control-plane $AT_OTHER --insecure, belongs to another cluster]
      - [--yes e2emistakes --dir ., name the machines]
    asks: add these machines to cluster e2emistakes

  # The cluster has no cluster file, so only refusals are here. The scenario cluster_file repeats it.
  - command: cluster apply
    meant: -f worker.yaml
    unaimed: true
    call: ApplyConfig
    misspelt: [--yes -f cluster.yml, No such file]
    again: 'clusterName: is required'

  # The cluster has no bucket, so only refusals are here. The scenario disaster_recovery interrupts and repeats it.
  - command: cluster restore
    meant: e2emistakes --dir . --recovery-file worker.yaml
    unaimed: true
    call: ApplyConfig
    misspelt: [--yes e2emistakes --dir . --recovery-file recovery.yml, No such file]
    again: holds a machine configuration

  - command: bootstrap
    meant: -n $FIRST
    call: Bootstrap
    misspelt: [-n $FIRST:5o000, invalid port]
    mistakes: [[-n $WORKER, a worker has no store], [-n $SECOND, already a member], ["", takes one machine]]
    again: already a member

  - command: store move-leader
    meant: -n $FIRST $MEMBER
    call: StoreMoveLeader
    misspelt: [-n $FIRST $SECOND, not a hexadecimal]
    mistakes: [[-n $WORKER $MEMBER, a worker has no store]]
    again: not leader

  - command: store remove-member
    meant: -n $FIRST $SECOND
    call: StoreRemoveMember
    misspelt: [--yes $SECOND0, has no member]
    mistakes: [[--yes $WORKER, has no member], [$FIRST, running and healthy]]
    asks: remove and block $SECOND
    again: has no member

  - command: reset
    meant: -n $SECOND
    call: Reset
    misspelt: [--yes -n $SECOND --destroy-clustr, unexpected argument]
    mistakes: [[--yes -n $FIRST, requires --destroy-cluster], [-n $WORKER, $WORKER (worker], [--yes, specify it]]
    asks: erase the data and the configuration of $SECOND (control plane
    stops: $SECOND

  - command: reboot
    meant: -n $WORKER
    call: Reboot
    misspelt: [$WORKER, unexpected argument]
    mistakes: [["", that -n names]]
    stops: $WORKER

  - command: shutdown
    meant: -n $WORKER
    call: Shutdown
    misspelt: [--yes $WORKER, unexpected argument]
    mistakes: [[--yes, that -n names], [-n $FIRST, $FIRST (control plane]]
    asks: power off $WORKER
    stops: $WORKER

  - command: services stop
    meant: -n $WORKER cluster-dns
    call: ServiceStop
    misspelt: [-n $WORKER cluster-dsn, cluster-dsn]
    mistakes: [[-n $WORKER machined, nothing could start it again], [store, that -n names]]

  - command: services start
    meant: -n $WORKER cluster-dns
    call: ServiceStart
    misspelt: [-n $WORKER cluster-dsn, cluster-dsn]

  - command: services restart
    meant: -n $WORKER cluster-dns
    call: ServiceRestart
    misspelt: [-n $WORKER cluster-dsn, cluster-dsn]

  - command: apply-config
    meant: -n $WORKER -f $WORKER.yaml
    call: ApplyConfig
    misspelt: [-n $WORKER -f $WORKER.yml, No such file]
    mistakes:
      - [-n $FIRST -f $WORKER.yaml, machine.type]
      - [-n $WORKER -f $OTHER/worker.yaml, machine.ca]
      - [-n $WORKER -f $OTHER/worker.yaml, a machine configuration of cluster e2e (]
      - [-n $WORKER -f $WORKER.yaml --force, override the safety checks on $WORKER]

  - command: patch
    meant: -n $FIRST -p {"cluster":{"snapshots":{"retention":5}}}
    call: ApplyConfig
    misspelt: ['-n $FIRST -p {"cluster":{"snapshots":{"retension":5}}}', unknown field]
    mistakes: [[-n $FIRST -p @$OTHER/controlplane.yaml, machine.ca]]

  - command: images import
    meant: -n $FIRST $ARCHIVE
    call: ImageImport
    misspelt: [-n $FIRST $ARCHIVE.gx, No such file]

  - command: images remove
    meant: -n $FIRST corten.local/test-web:v1
    call: ImageRemove
    misspelt: [--yes -n $FIRST corten.local/test-wep:v1, not found]
    asks: from $FIRST
    again: not found

  # The cluster has no registry.
  - command: images pull
    meant: -n $FIRST 127.0.0.1:1/app:v1
    call: ImagePull
    misspelt: [-n $FIRST 127.0.0.1:1/App::v1, invalid]
    again: refused

  # The cluster has no bucket, so only the refusals of these five are here.
  - command: volumes backup
    meant: -n $FIRST default/data
    call: VolumeBackUp
    misspelt: [data, with its namespace]
    mistakes: [[-n $WORKER default/data, control-plane], [default/Data, not the name of a PVC]]
    again: needs cluster.storage.backups

  - command: volumes pin
    meant: -n $FIRST $WORKER/default/data/pvc-1/20260102T030405Z
    call: VolumePin
    misspelt: [20260102T030405Z, is not of the form]
    again: needs cluster.storage.backups

  - command: volumes unpin
    meant: -n $FIRST $WORKER/default/data/pvc-1/20260102T030405Z
    call: VolumePin
    misspelt: [20260102T030405Z, is not of the form]
    again: needs cluster.storage.backups

  - command: volumes restore
    meant: -n $FIRST default/data --backup $WORKER/default/data/pvc-1/20260102T030405Z
    call: VolumeRestore
    misspelt: [--yes default/data --backup 20260102T030405Z, is not of the form]
    mistakes: [[--yes default/data, needs cluster.storage.backups]]
    asks: replace any content of default/data with the backup
    again: needs cluster.storage.backups

  - command: volumes move
    meant: -n $FIRST default/data --to $WORKER
    call: VolumeMove
    misspelt: [default/data $WORKER, unexpected argument]
    mistakes: [[-n $WORKER default/data --to $FIRST, control-plane]]
    again: needs cluster.storage.backups

  - command: volumes bind
    meant: -n $FIRST default/data --volume pvc-1
    call: VolumeBind
    misspelt: [default/data pvc-1, unexpected argument]
    asks: give default/data the volume pvc-1
    again: has such a volume

  - command: volumes undelete
    meant: -n $FIRST default/data
    call: VolumeBind
    misspelt: [--yes data, name the PVC with its namespace]
    asks: give default/data its deleted volume
    again: has such a volume

  - command: token create
    meant: --ttl 1h
    call: TokenCreate
    misspelt: [--ttl 1hr, invalid value]
    mistakes: [[-n $WORKER, control-plane]]

  - command: token delete
    meant: $TOKEN
    call: TokenDelete
    misspelt: [abcdef, abcdef]
    mistakes: [[-n $WORKER $TOKEN, control-plane]]
    again: not found

  - command: credentials create
    meant: guest guest.yaml --roles reader
    call: CredentialsCreate
    misspelt: [guest guest.yaml --roles raeder, invalid value]
    mistakes: [[guest cortenctl.yaml --roles reader, already exists]]
    again: already exists

  - command: credentials renew
    meant: -n $FIRST
    call: CredentialsRenew
    misspelt: [--context e2emistake, unknown context]
    mistakes: [[-n $WORKER, control-plane]]

  - command: credentials revoke
    meant: -n $FIRST guest
    call: CredentialsRevoke
    misspelt: [-n $FIRST geust, revoke the user name geust]
    mistakes: [[--yes -n $FIRST admin, your own name]]
    asks: beginning with $FIRST

  # These four need disks, so only their refusals are here. The scenario upgrade_cuts interrupts them in QEMU.
  - command: install
    meant: -n $FIRST --insecure --disk /dev/absent --wipe
    call: Install
    misspelt: [-n $FIRST --insecure --disc /dev/absent, unexpected argument]
    again: maintenance

  - command: disks replace
    meant: -n $WORKER --serial absent --wipe
    call: DiskReplace
    misspelt: [-n $WORKER --serail absent, unexpected argument]
    asks: erase the disk absent
    again: is not mirrored

  - command: disks accept
    meant: -n $WORKER --serial absent
    call: DiskAccept
    misspelt: [-n $WORKER --serail absent, unexpected argument]
    asks: use the disk absent
    again: no disk has serial

  - command: unlock
    meant: -n $FIRST --insecure --passphrase-file cluster.json
    call: Unlock
    misspelt: [-n $FIRST --insecure --passphrase-file absent, No such file]
    again: is not locked

  - command: upgrade
    meant: -n $WORKER --image http://127.0.0.1:1/corten.efi
    call: UpgradeStage
    misspelt: [-n $WORKER --image corten.fei, No such file]
    mistakes: [[-n $WORKER --image own.snapshot, sign the image]]
    again: slot

  - command: rollback
    meant: -n $WORKER
    call: UpgradeStart
    misspelt: [-n $WORKER --health-timeout 10ms, must be from]
    mistakes: [[--cluster, upgrade it to the earlier image]]
    again: slot

  - command: store defrag
    meant: -n $FIRST
    call: StoreDefragment
    misspelt: [$FIRST, unexpected argument]
    mistakes: [[-n $WORKER, a worker has no store]]

  - command: store backup
    meant: -n $FIRST
    call: StoreBackUp
    misspelt: [$FIRST, unexpected argument]
    mistakes: [[-n $WORKER, a worker has no store]]

  - command: store alarm
    meant: disarm
    call: StoreAlarms
    misspelt: [disram, invalid value]
    mistakes: [[-n $WORKER disarm, a worker has no store]]

  - command: remove-worker
    meant: gone
    call: Leave
    misspelt: [--yes $WORKER0, no worker is named]
    mistakes: [[$FIRST, is not a worker], [--yes -n $WORKER $WORKER, ask a control-plane machine]]
    asks: revoke the certificates of gone

  # Scenario peers has CAs that have expired.
  - command: renew-ca
    meant: -n $FIRST,$WORKER
    call: GetConfig
    misspelt: [$FIRST, unexpected argument]
    mistakes: [[-n $WORKER, only a control plane has the keys], ["", give their addresses]]
    again: no CA of these machines has expired

  - command: rotate-ca
    meant: -n $FIRST,$WORKER --only machine --until drop --timeout 60s
    call: ApplyConfig
    misspelt: [--yes --until dorp, invalid value]
    mistakes: [[--yes -n $FIRST --until drop, would lock out $WORKER]]
    asks: make $FIRST, $WORKER reject all credentials from the old CAs (machine)
    again: nothing was changed

  - command: store restore
    meant: -n $FIRST own.snapshot
    call: StoreRestore
    misspelt: [--yes -n $FIRST own.snapshto, No such file]
    mistakes:
      - [--yes -n $WORKER own.snapshot, has no store]
      - [--yes -n $FIRST other.snapshot, belongs to another cluster]
      - [-n $FIRST $ARCHIVE, not a snapshot]
    asks: start a new store on $FIRST

  - command: store undo-restore
    meant: -n $FIRST
    call: StoreUndoRestore
    misspelt: [--yes -n $FIRST before-1, no data was set aside]
    mistakes: [[--yes -n $WORKER, a worker has no store]]
    asks: start a new store on $FIRST
    again: undone already
