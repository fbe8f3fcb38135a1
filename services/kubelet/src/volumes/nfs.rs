//! NFS volumes.

use std::path::PathBuf;

use apimachinery::tree;
use daemon::task;
use linux::nfs::Share;
use serde_json::Value;
use tokio::sync::oneshot;

use super::error::VolumeError;
use crate::pod::Volume;

/// Extracts the NFS source from a pod volume or its PV, if any.
pub fn share(volume: &Volume, pv: Option<&Value>) -> Option<Share> {
    let source = pv.map_or_else(|| volume.other.get("nfs"), |pv| pv["spec"].get("nfs"))?;
    let is_read_only =
        source["readOnly"] == true || volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only);
    let options = pv.into_iter().flat_map(|pv| tree::items(pv, &["spec", "mountOptions"])).filter_map(Value::as_str);
    let [server, path] = ["server", "path"].map(|field| tree::str_at(source, &[field]));
    Some(Share::new(server, path, options.chain(is_read_only.then_some("ro"))))
}

/// Mounts on a dedicated thread, because an unresponsive server blocks for minutes and tokio's threads are few. Fails
/// if `target` is removed meanwhile.
pub async fn mount(share: Share, target: PathBuf) -> Result<(), VolumeError> {
    let (done, result) = oneshot::channel();
    let work =
        move || done.send(share.mount(&target).map_err(|source| VolumeError::Nfs { export: share.name(), source }));
    std::thread::Builder::new().name("nfs-mount".into()).spawn(task::isolated_blocking(work))?;
    result.await?
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn supports_inline_and_persistent_nfs_volumes() {
        let pv = json!({"spec": {"nfs": {"server": "files", "path": "/a"}, "mountOptions": ["hard"]}});
        let claim =
            |read_only| json!({"name": "v", "persistentVolumeClaim": {"claimName": "c", "readOnly": read_only}});
        for (volume, pv, options) in [
            (json!({"name": "v", "nfs": {"server": "files", "path": "/a", "readOnly": true}}), None, Some("ro")),
            (json!({"name": "v", "emptyDir": {}}), None, None),
            (claim(false), Some(&pv), Some("hard")),
            (claim(true), Some(&pv), Some("hard,ro")),
            (claim(false), Some(&json!({"spec": {"csi": {}}})), None),
        ] {
            let expected = options.map(|options| Share::new("files", "/a", [options]));
            assert_eq!(share(&serde_json::from_value(volume).unwrap(), pv), expected);
        }
    }
}
