//! A shutdown unmounts the CSI volume of a deleted pod, although the kubelet's next attempt is not yet due.

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::time::Instant;

use anyhow::{Result, ensure};
use qemu::up;

use super::orderly;
use crate::context::{Context, TIMEOUT};
use crate::support::plugin::Plugin;

const MANIFEST: &str = r#"
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: csi.test.corten.local}
spec: {attachRequired: false}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: busy}
spec:
  capacity: {storage: 16Mi}
  accessModes: [ReadWriteOnce]
  csi: {driver: csi.test.corten.local, volumeHandle: busy}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: busy}
spec: {storageClassName: "", accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}, volumeName: busy}
---
apiVersion: v1
kind: Pod
metadata: {name: busy}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - {name: main, image: "corten.local/test-web:v1", args: [sleep], volumeMounts: [{name: data, mountPath: /data}]}
  volumes: [{name: data, persistentVolumeClaim: {claimName: busy}}]
"#;

/// After this many failures, the kubelet waits half a minute, which is longer than the shutdown takes.
const FAILURES: usize = 7;

pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2ebusyvolume", 1.into(), |machine| {
        up::boot(&machine.cluster, &machine.artifacts, Instant::now())?;
        machine.prepare()?;
        let driver = Plugin::start(machine, "storage")?;
        machine.eventually("the pod", || machine.apply(MANIFEST).map(drop))?;
        machine.kubectl("wait --for=condition=Ready pod/busy --timeout=120s")?;
        let uid = machine.kubectl("get pod busy -o jsonpath={.metadata.uid}")?;
        // The descriptor leads to the directory even when the machine is off.
        let pods = File::open(driver.root.join("var/lib/kubelet/pods"))?;
        let volume = format!("/proc/self/fd/{}/{uid}/volumes/kubernetes.io~csi/busy", pods.as_raw_fd());

        let user = File::open(format!("{volume}/mount"))?;
        machine.kubectl("delete pod busy --wait=false")?;
        machine.eventually("failures to unmount the volume", || {
            let failures = machine.cortenctl(&["logs", "kubelet"])?.matches("failed to remove volumes").count();
            ensure!(failures >= FAILURES, "there were {failures}");
            Ok(())
        })?;
        drop(user);
        orderly::shut_down(machine, machine.node(), TIMEOUT)?;
        ensure!(!fs::exists(&volume)?, "the machine is off, and its driver has not unmounted the volume");
        Ok(())
    })
}
