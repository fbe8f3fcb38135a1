//! A step of the scenario `storage`: the kubelet enforces ReadWriteOncePod for pods that bypass the scheduler.

use anyhow::{Result, ensure};
use serde_json::json;

use crate::context::Context;

/// The volume is of a type that has no driver, which could refuse the second pod itself.
const VOLUME: &str = r#"
apiVersion: v1
kind: PersistentVolume
metadata: {name: single}
spec:
  capacity: {storage: 16Mi}
  accessModes: [ReadWriteOncePod]
  storageClassName: ""
  claimRef: {namespace: default, name: single}
  hostPath: {path: /var/tmp/storage-single, type: DirectoryOrCreate}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: single}
spec:
  storageClassName: ""
  accessModes: [ReadWriteOncePod]
  resources: {requests: {storage: 16Mi}}
  volumeName: single
"#;

/// Starts the pod that holds the volume. The caller then restarts the kubelet.
pub fn start_first_pod(context: &Context) -> Result<()> {
    context.apply(VOLUME)?;
    context.kubectl("wait --for=jsonpath={.status.phase}=Bound pvc/single --timeout=60s")?;
    create_pod(context, "single-first")?;
    context.kubectl("wait --for=condition=Ready pod/single-first --timeout=60s").map(drop)
}

/// A second pod waits until the first has gone, even if that is deleted by force. Leaves nothing behind.
pub fn hand_over(context: &Context) -> Result<()> {
    create_pod(context, "single-second")?;
    context.eventually("a second pod that waits for the first", || {
        let selector = "--field-selector=involvedObject.name=single-second,reason=FailedMount";
        let messages = context.kubectl(&format!("get events {selector} -o jsonpath={{.items[*].message}}"))?;
        ensure!(messages.contains("ReadWriteOncePod") && messages.contains("single-first"), "{messages}");
        Ok(())
    })?;
    let status = context.get("pod single-second")?["status"].take();
    ensure!(status["phase"] == "Pending", "{status}");
    context.kubectl("delete pod/single-first --force --grace-period=0")?;
    context.kubectl("wait --for=condition=Ready pod/single-second --timeout=60s")?;
    context.kubectl("delete pod/single-second pvc/single pv/single --timeout=60s").map(drop)
}

fn create_pod(context: &Context, name: &str) -> Result<()> {
    let container = json!({"name": "main", "image": "corten.local/test-web:v1", "args": ["sleep"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {
        "nodeName": context.node().name, "terminationGracePeriodSeconds": 1, "containers": [container],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "single"}}]}});
    context.apply(&pod.to_string()).map(drop)
}
