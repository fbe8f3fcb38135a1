//! The errors of backing up, restoring and moving a local volume. Their messages are shown to the user of `cortenctl`.

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the API server: {}", daemon::chain(.0))]
    Api(#[from] client::Error),
    #[error("the bucket of cluster.storage.backups: {}", daemon::chain(.0))]
    Bucket(#[from] volume_backup::Error),
    #[error("a LocalVolume is malformed: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("timed out waiting for {0}")]
    Timeout(&'static str),
    #[error("this needs cluster.storage.backups in the machine configuration")]
    NoBackups,
    #[error("this needs a new backup, but cluster.storage.backups.readOnly is set")]
    ReadOnly,
    #[error("local-storage is switched off by cluster.storage.disabled")]
    Disabled,
    #[error("there is no such PVC")]
    NoClaim,
    #[error("the PVC is being deleted")]
    ClaimDeleted,
    #[error("the PVC is not bound to a volume of local-storage")]
    NotLocal,
    #[error("a volume of type directory has no backups, so it cannot be moved either")]
    Directory,
    #[error("the volume is lost, or its node {0} is not Ready: see cortenctl volumes restore")]
    Unreachable(String),
    #[error("the volume's node {0} is not Ready or has left: name another with --to")]
    NeedsNode(String),
    #[error("--to: the Node {0} does not exist or is not Ready")]
    NodeNotReady(String),
    #[error("pod {pod} is running with the PVC: scale its workload down, or cordon {node} and delete the pod")]
    InUse { pod: String, node: String },
    #[error(
        "another restore or move is under way: repeat its command to wait for it, or abort it with \
         `kubectl delete localvolume {0}`"
    )]
    UnderWay(String),
    #[error(
        "the PVC is getting a volume that is not restored from this backup: run the command again once it is bound"
    )]
    OtherContent,
    #[error("a backup is restored only within its own namespace, {0}")]
    OtherNamespace(String),
    #[error("the backup needs a PVC with volumeMode: {0}; --as NEWCLAIM creates one")]
    OtherMode(&'static str),
    #[error("the PVC requests less than the backup's {0}; --as NEWCLAIM creates one that is large enough")]
    TooSmall(String),
    #[error("--storage-class: the PVC exists, and has the StorageClass {0:?}")]
    OtherClass(String),
    #[error(
        "the StorageClass {0:?} does not provide image volumes of local.corten.dev: restore into a new PVC, and choose \
         another StorageClass with --storage-class"
    )]
    ForeignClass(String),
    #[error("the backup has failed: {0}")]
    BackupFailed(String),
    #[error("{0}; the PVC keeps its volume")]
    NoRoom(String),
    #[error("the node cannot provision the volume; the PVC is kept, and `kubectl describe pvc` shows the reason")]
    NodeRefused,
    #[error("no machine that has answered has such a volume; `cortenctl volumes list -n NODE` shows what a node has")]
    NoSuchVolume,
    #[error("there are several such volumes; choose one with --volume, or its machine with -n: {0}")]
    SeveralVolumes(String),
    #[error("the volume is bound to the PVC {0}; delete that PVC and its pods first")]
    BoundToAnother(String),
    #[error("LocalVolume {0} is being deleted; run the command again once it is gone")]
    VolumeBeingDeleted(String),
    #[error("the volume needs a PVC with volumeMode: {0}")]
    VolumeOfOtherMode(&'static str),
    #[error("there is no StorageClass {0:?} of local.corten.dev; a new PVC takes another with --storage-class")]
    NotOwnClass(String),
    #[error("the volume cannot be bound: {0}")]
    CannotBind(String),
    #[error("the PVC's volume is out of date: {0}")]
    Outdated(String),
    #[error("aborted, because the PVC's volume has changed meanwhile; the copy stays as LocalVolume {0}")]
    Superseded(String),
    #[error("aborted, because LocalVolume {0} was deleted")]
    Aborted(String),
}
