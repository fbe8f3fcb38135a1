//! Table tests for the plan, and mounter tests against a driver on a real socket.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cri_api::csi::node_server::{Node, NodeServer};
use cri_api::csi::node_service_capability::{self, Rpc, rpc::Type as NodeCapability};
use cri_api::csi::volume_capability::AccessType;
use cri_api::csi::volume_capability::access_mode::Mode;
use cri_api::csi::*;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

use super::driver::Driver;
use super::mounter::{MountArgs, Mounter};
use super::plan::{self, DriverSpec, VolumeSpec};
use crate::plugins::Plugin;
use crate::pod::Pod;

fn pod(volume: Value) -> Pod {
    let metadata = json!({"name": "p", "namespace": "n", "uid": "u1"});
    Pod::from_value(&json!({"metadata": metadata, "spec": {"serviceAccountName": "sa", "volumes": [volume]}})).unwrap()
}

fn persistent() -> VolumeSpec {
    let pod = pod(json!({"name": "v", "persistentVolumeClaim": {"claimName": "c", "readOnly": true}}));
    let pv = json!({"metadata": {"name": "pv1"}, "spec": {
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "mountOptions": ["noatime"],
        "csi": {"driver": "d", "volumeHandle": "h", "fsType": "xfs", "volumeAttributes": {"a": "b"},
            "nodeStageSecretRef": {"name": "s", "namespace": "x"}}}});
    plan::volume_spec(&pod, &pod.spec.volumes[0], Some(&pv)).unwrap().unwrap()
}

#[test]
fn volume_specs_are_extracted() {
    let volume_spec = persistent();
    assert_eq!(
        (volume_spec.name.as_str(), volume_spec.fs_type.as_str(), volume_spec.capacity),
        ("pv1", "xfs", 1 << 30)
    );
    assert!(volume_spec.read_only && !volume_spec.inline && !volume_spec.block);
    assert_eq!(volume_spec.secrets[plan::STAGE], Some(("x".into(), "s".into())));
    let pod = pod(json!({"name": "v", "csi": {"driver": "d", "nodePublishSecretRef": {"name": "k"}}}));
    let inline = plan::volume_spec(&pod, &pod.spec.volumes[0], None).unwrap().unwrap();
    // sha256("u1v")
    assert!(inline.handle.starts_with("csi-") && inline.handle.len() == 68 && inline.inline);
    assert_eq!(inline.secrets[plan::PUBLISH], Some(("n".into(), "k".into())));
    let other = json!({"metadata": {"name": "pv"}, "spec": {"hostPath": {"path": "/"}}});
    assert!(plan::volume_spec(&crate::pod::Pod::default(), &crate::pod::Volume::default(), Some(&other)).is_none());
    let bad = json!({"metadata": {"name": "pv"}, "spec": {"csi": {"driver": "d"}}});
    let actual = plan::volume_spec(&pod, &crate::pod::Volume::default(), Some(&bad)).unwrap();
    assert_eq!(actual.unwrap_err().to_string(), "csi: driver and volumeHandle are required");
}

#[test]
fn defaults_apply_without_csi_driver_object() {
    let driver_spec = DriverSpec::of(None);
    assert!(driver_spec.attach_required && !driver_spec.pod_info && !driver_spec.republish);
    driver_spec.check(&persistent()).unwrap();
    let inline = VolumeSpec { inline: true, driver: "d".into(), ..VolumeSpec::default() };
    assert_eq!(
        driver_spec.check(&inline).unwrap_err().to_string(),
        "volume mode \"Ephemeral\" not supported by driver d (only supports [\"Persistent\"])"
    );
    let driver_spec = DriverSpec::of(Some(&json!({"spec": {
        "attachRequired": false, "volumeLifecycleModes": ["Ephemeral"], "tokenRequests": [{"audience": "a"}]}})));
    assert!(!driver_spec.attach_required && driver_spec.check(&inline).is_ok());
    assert_eq!(driver_spec.tokens, [("a".to_owned(), 3600)]);
}

#[test]
fn fs_group_follows_the_driver_policy() {
    let free = VolumeSpec { modes: vec!["ReadWriteOnce".into()], fs_type: "ext4".into(), ..VolumeSpec::default() };
    let rows = [
        ("ReadWriteOnceWithFSType", free.clone(), true),
        ("ReadWriteOnceWithFSType", VolumeSpec { fs_type: String::new(), ..free.clone() }, false),
        ("ReadWriteOnceWithFSType", VolumeSpec { modes: vec!["ReadWriteMany".into()], ..free.clone() }, false),
        ("File", VolumeSpec { modes: vec!["ReadWriteMany".into()], fs_type: String::new(), ..free.clone() }, true),
        ("File", VolumeSpec { read_only: true, ..free.clone() }, false),
        ("File", VolumeSpec { block: true, ..free.clone() }, false),
        ("None", free, false),
    ];
    for (policy, volume_spec, given) in rows {
        let driver_spec = DriverSpec::of(Some(&json!({"spec": {"fsGroupPolicy": policy}})));
        assert_eq!(plan::applies_fs_group(&volume_spec, &driver_spec), given, "{policy} {volume_spec:?}");
    }
}

#[test]
fn access_modes_depend_on_driver_capabilities() {
    let split = [NodeCapability::SingleNodeMultiWriter];
    for (mode, capabilities, expected) in [
        ("ReadWriteOnce", &[][..], Mode::SingleNodeWriter),
        ("ReadWriteOnce", &split, Mode::SingleNodeMultiWriter),
        ("ReadWriteOncePod", &[], Mode::SingleNodeWriter),
        ("ReadWriteOncePod", &split, Mode::SingleNodeSingleWriter),
        ("ReadOnlyMany", &split, Mode::MultiNodeReaderOnly),
        ("ReadWriteMany", &[], Mode::MultiNodeMultiWriter),
    ] {
        let volume_spec = VolumeSpec { modes: vec![mode.into()], ..VolumeSpec::default() };
        let capability = plan::capability(&volume_spec, capabilities, None);
        assert_eq!(capability.access_mode.unwrap().mode(), expected, "{mode}");
    }
    let group =
        |capabilities: &[NodeCapability]| match plan::capability(&persistent(), capabilities, Some(7)).access_type {
            Some(AccessType::Mount(mount)) => (mount.volume_mount_group, mount.mount_flags),
            other => panic!("{other:?}"),
        };
    assert_eq!(group(&[]), (String::new(), vec!["noatime".to_owned()]));
    assert_eq!(group(&[NodeCapability::VolumeMountGroup]).0, "7");
}

#[test]
fn pod_info_is_passed_on_request() {
    let driver_spec = DriverSpec::of(Some(&json!({"spec": {"podInfoOnMount": true}})));
    let context = plan::context(&pod(json!({"name": "v"})), &persistent(), &driver_spec);
    assert_eq!((context["a"].as_str(), context["csi.storage.k8s.io/pod.name"].as_str()), ("b", "p"));
    assert_eq!(context["csi.storage.k8s.io/serviceAccount.name"], "sa");
    assert_eq!(context["csi.storage.k8s.io/ephemeral"], "false");
    assert_eq!(plan::context(&pod(json!({"name": "v"})), &persistent(), &DriverSpec::of(None)).len(), 1);
    let tokens: Value = serde_json::from_str(&plan::tokens(&[("a".into(), "T".into(), 0)])).unwrap();
    assert_eq!(tokens["a"], json!({"token": "T", "expirationTimestamp": "1970-01-01T00:00:00Z"}));
}

#[test]
fn tokens_are_passed_as_secrets_on_request() {
    for in_secrets in [false, true] {
        let driver_spec = DriverSpec::of(Some(&json!({"spec": {"serviceAccountTokenInSecrets": in_secrets}})));
        let (mut context, mut secrets) = Default::default();
        driver_spec.pass_tokens(&[("a".into(), "T".into(), 0)], &mut context, &mut secrets);
        assert_eq!([context, secrets].map(|place| place.contains_key(plan::TOKENS)), [!in_secrets, in_secrets]);
    }
}

/// A driver that records its calls and can fail one unstage. Publishing creates the target, as the spec requires.
#[derive(Clone, Default)]
struct Fake(Arc<Mutex<Vec<String>>>, Arc<Mutex<bool>>);

impl Fake {
    fn note<T: Default>(&self, call: &str, id: &str) -> Result<Response<T>, Status> {
        self.0.lock().push(format!("{call} {id}"));
        Ok(Response::new(T::default()))
    }

    fn calls(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock())
    }
}

#[tonic::async_trait]
impl Node for Fake {
    async fn node_stage_volume(
        &self,
        request: Request<NodeStageVolumeRequest>,
    ) -> Result<Response<NodeStageVolumeResponse>, Status> {
        let request = request.into_inner();
        assert!(Path::new(&request.staging_target_path).is_dir(), "the kubelet makes the staging folder");
        self.note("stage", &request.volume_id)
    }

    async fn node_unstage_volume(
        &self,
        request: Request<NodeUnstageVolumeRequest>,
    ) -> Result<Response<NodeUnstageVolumeResponse>, Status> {
        if std::mem::take(&mut *self.1.lock()) {
            return Err(Status::internal("busy"));
        }
        self.note("unstage", &request.into_inner().volume_id)
    }

    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NodePublishVolumeResponse>, Status> {
        let request = request.into_inner();
        if request.volume_context.contains_key("refuse") {
            return Err(Status::internal("not now"));
        }
        match request.volume_capability.and_then(|c| c.access_type) {
            Some(AccessType::Block(_)) => drop(std::fs::File::create(&request.target_path)?),
            _ => std::fs::create_dir_all(&request.target_path)?,
        }
        self.note("publish", &request.volume_id)
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NodeUnpublishVolumeResponse>, Status> {
        let request = request.into_inner();
        if request.volume_id == "moved" {
            return Err(Status::not_found("no such volume"));
        }
        let path = Path::new(&request.target_path);
        let _ = if path.is_dir() { std::fs::remove_dir(path) } else { std::fs::remove_file(path) };
        self.note("unpublish", &request.volume_id)
    }

    async fn node_get_volume_stats(
        &self,
        _: Request<NodeGetVolumeStatsRequest>,
    ) -> Result<Response<NodeGetVolumeStatsResponse>, Status> {
        let usage = VolumeUsage { total: 10, available: 4, used: 6, unit: volume_usage::Unit::Bytes.into() };
        Ok(Response::new(NodeGetVolumeStatsResponse { usage: vec![usage] }))
    }

    async fn node_expand_volume(
        &self,
        request: Request<NodeExpandVolumeRequest>,
    ) -> Result<Response<NodeExpandVolumeResponse>, Status> {
        self.note("expand", &request.into_inner().volume_id)
    }

    async fn node_get_capabilities(
        &self,
        _: Request<NodeGetCapabilitiesRequest>,
    ) -> Result<Response<NodeGetCapabilitiesResponse>, Status> {
        let one = |ability: NodeCapability| NodeServiceCapability {
            r#type: Some(node_service_capability::Type::Rpc(Rpc { r#type: ability.into() })),
        };
        let capabilities = vec![one(NodeCapability::StageUnstageVolume), one(NodeCapability::GetVolumeStats)];
        Ok(Response::new(NodeGetCapabilitiesResponse { capabilities }))
    }

    async fn node_get_info(&self, _: Request<NodeGetInfoRequest>) -> Result<Response<NodeGetInfoResponse>, Status> {
        Ok(Response::new(NodeGetInfoResponse { node_id: "id".into(), ..Default::default() }))
    }
}

struct World {
    root: PathBuf,
    fake: Fake,
    driver: Driver,
}

impl World {
    async fn new(name: &str) -> World {
        let root = std::env::temp_dir().join(format!("kubelet-csi-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&root);
        std::fs::create_dir_all(&root).unwrap();
        let fake = Fake::default();
        let endpoint = root.join("csi.sock");
        let listener = UnixListenerStream::new(UnixListener::bind(&endpoint).unwrap());
        let server = NodeServer::new(fake.clone());
        tokio::spawn(tonic::transport::Server::builder().add_service(server).serve_with_incoming(listener));
        let plugin = Plugin { kind: "CSIPlugin".into(), name: "d".into(), endpoint, versions: vec!["1.0.0".into()] };
        let (driver, info) = Driver::connect(&plugin).await.unwrap();
        assert_eq!(info.node_id, "id");
        let old = Plugin { versions: vec!["0.3.0".into()], ..plugin };
        assert!(Driver::connect(&old).await.unwrap_err().to_string().contains("not supported"));
        World { root, fake, driver }
    }

    fn mounter(&self) -> Mounter {
        let mounter = Mounter::new(self.root.clone());
        mounter.add(self.driver.clone());
        mounter
    }

    /// Lists leftovers under the pod and plugin directories, ignoring permanent directories.
    fn left(&self) -> Vec<PathBuf> {
        fn files(dir: &Path, all: &mut Vec<PathBuf>) {
            for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
                let path = entry.path();
                if path.is_dir() && !path.is_symlink() {
                    files(&path, all);
                }
                let stays = [
                    "kubernetes.io~csi",
                    "volumes",
                    "volumeDevices",
                    "publish",
                    "staging",
                    "csi",
                    "d",
                    "kubernetes.io",
                ];
                if !stays.iter().any(|s| path.ends_with(s)) && !path.ends_with("u1") && !path.ends_with("u2") {
                    all.push(path);
                }
            }
        }
        let mut all = Vec::new();
        files(&self.root.join("pods"), &mut all);
        files(&self.root.join("plugins"), &mut all);
        all
    }
}

fn mount_args(volume_spec: &VolumeSpec) -> MountArgs {
    MountArgs {
        record: plan::record(volume_spec, "node"),
        block: volume_spec.block,
        read_only: false,
        capability: plan::capability(volume_spec, &[], None),
        publish_context: Default::default(),
        attributes: Default::default(),
        context: volume_spec.attributes.clone().into_iter().collect(),
        stage_secrets: Default::default(),
        publish_secrets: Default::default(),
        inline: volume_spec.inline,
    }
}

#[tokio::test]
async fn a_volume_is_staged_once_and_unstaged_after_a_restart() {
    let world = World::new("shared").await;
    let mounter = world.mounter();
    let volume_spec = persistent();
    let paths = mounter.mount(&world.driver, "u1", mount_args(&volume_spec)).await.unwrap();
    mounter.mount(&world.driver, "u2", mount_args(&volume_spec)).await.unwrap();
    assert_eq!(world.fake.calls(), ["stage h", "publish h", "publish h"]);
    assert!(paths.target.ends_with("pods/u1/volumes/kubernetes.io~csi/pv1/mount"), "{paths:?}");
    assert!(paths.staging.ends_with("globalmount"));
    let record: Value = serde_json::from_slice(&std::fs::read(&paths.record).unwrap()).unwrap();
    assert_eq!(
        (&record["specVolID"], &record["driverName"], &record["volumeHandle"]),
        (&json!("pv1"), &json!("d"), &json!("h"))
    );
    let stats = world.driver.stats("h", &paths.target, &paths.staging).await.unwrap();
    assert_eq!(stats.bytes, [10, 4, 6]);
    mounter.release("u1").await.unwrap();
    assert_eq!(world.fake.calls(), ["unpublish h"]);
    // A restarted kubelet reconstructs the state from disk.
    let later = world.mounter();
    later.release("u2").await.unwrap();
    assert_eq!(world.fake.calls(), ["unpublish h", "unstage h"]);
    assert_eq!(world.left(), Vec::<PathBuf>::new());
    later.release("u2").await.unwrap();
    assert!(world.fake.calls().is_empty());
    std::fs::remove_dir_all(&world.root).unwrap();
}

#[tokio::test]
async fn inline_and_block_volumes_leave_nothing_behind() {
    let world = World::new("kinds").await;
    let mounter = world.mounter();
    let inline = VolumeSpec { inline: true, ..persistent() };
    mounter.mount(&world.driver, "u1", mount_args(&inline)).await.unwrap();
    assert_eq!(world.fake.calls(), ["publish h"]);
    mounter.release("u1").await.unwrap();
    assert_eq!(world.fake.calls(), ["unpublish h"]);
    let block = VolumeSpec { block: true, ..persistent() };
    let paths = mounter.mount(&world.driver, "u1", mount_args(&block)).await.unwrap();
    assert!(paths.target.is_file() && paths.link.as_ref().is_some_and(|l| l.is_symlink()));
    mounter.release("u1").await.unwrap();
    assert_eq!(world.fake.calls(), ["stage h", "publish h", "unpublish h", "unstage h"]);
    assert_eq!(world.left(), Vec::<PathBuf>::new());
    std::fs::remove_dir_all(&world.root).unwrap();
}

#[tokio::test]
async fn driver_failures_are_reported_and_leak_nothing() {
    let world = World::new("refuses").await;
    let mounter = world.mounter();
    let mut volume_spec = persistent();
    volume_spec.attributes.insert("refuse".into(), "yes".into());
    let error = mounter.mount(&world.driver, "u1", mount_args(&volume_spec)).await.unwrap_err().to_string();
    assert_eq!(error, "rpc error: code = Internal desc = not now");
    assert!(!mounter.remove("d", Path::new("/another/socket")) && mounter.remove("d", &world.driver.endpoint));
    let error = mounter.release("u1").await.unwrap_err().to_string();
    assert_eq!(error, "driver name d not found in the list of registered CSI drivers");
    // A volume staged for a pod that never ran is still unstaged, even if that takes retries.
    mounter.add(world.driver.clone());
    *world.fake.1.lock() = true;
    assert!(mounter.release("u1").await.unwrap_err().to_string().contains("busy"));
    mounter.release("u1").await.unwrap();
    assert_eq!(world.fake.calls(), ["stage h", "unpublish h", "unpublish h", "unstage h"]);
    assert_eq!(world.left(), Vec::<PathBuf>::new());
    std::fs::remove_dir_all(&world.root).unwrap();
}

#[tokio::test]
async fn a_broken_mount_is_still_unstaged() {
    let world = World::new("broken").await;
    let mounter = world.mounter();
    let paths = mounter.mount(&world.driver, "u1", mount_args(&persistent())).await.unwrap();
    // A link to itself makes `stat` fail, as a broken mount does. The fake driver does not remove it.
    std::fs::remove_dir(&paths.staging).unwrap();
    std::os::unix::fs::symlink(&paths.staging, &paths.staging).unwrap();
    mounter.release("u1").await.unwrap_err();
    assert_eq!(world.fake.calls(), ["stage h", "publish h", "unpublish h", "unstage h"]);
    std::fs::remove_dir_all(&world.root).unwrap();
}

#[tokio::test]
async fn a_volume_is_in_use_from_its_first_call_until_it_is_unstaged() {
    let world = World::new("in-use").await;
    let state = || (super::in_use(&world.root).collect::<Vec<_>>(), super::has_network_volumes(&world.root, "u1"));
    for block in [false, true] {
        let mut volume_spec = VolumeSpec { block, ..persistent() };
        volume_spec.attributes.insert("refuse".into(), "yes".into());
        world.mounter().mount(&world.driver, "u1", mount_args(&volume_spec)).await.unwrap_err();
        // Each new mounter stands for a restarted kubelet.
        *world.fake.1.lock() = true;
        world.mounter().release("u1").await.unwrap_err();
        assert_eq!(state(), (vec!["kubernetes.io/csi/d^h".to_owned()], true));
        world.mounter().release("u1").await.unwrap();
        assert_eq!(state(), (Vec::new(), false));
    }
    let inline = VolumeSpec { inline: true, ..persistent() };
    world.mounter().mount(&world.driver, "u1", mount_args(&inline)).await.unwrap();
    assert_eq!(state(), (Vec::new(), false));
    std::fs::remove_dir_all(&world.root).unwrap();
}

#[test]
fn only_an_attachment_that_stays_can_be_mounted() {
    let mut attachment = json!({"status": {"attached": false}});
    assert_eq!(plan::publish_context(&attachment), Err("it is not attached yet"));
    attachment["status"] = json!({"attached": true, "attachmentMetadata": {"slot": "7"}});
    assert_eq!(plan::publish_context(&attachment).unwrap()["slot"], "7");
    attachment["metadata"] = json!({"deletionTimestamp": "2027-01-01T00:00:00Z"});
    assert_eq!(plan::publish_context(&attachment), Err("it is being detached"));
}

#[tokio::test]
async fn a_replaced_volume_is_torn_down_before_its_successor_is_mounted() {
    let world = World::new("replaced").await;
    let mounter = world.mounter();
    for block in [false, true] {
        let mut old = VolumeSpec { handle: "moved".into(), block, ..persistent() };
        old.attributes.insert("refuse".into(), "yes".into());
        mounter.mount(&world.driver, "u1", mount_args(&old)).await.unwrap_err();
        mounter.mount(&world.driver, "u1", mount_args(&VolumeSpec { block, ..persistent() })).await.unwrap();
        assert_eq!(world.fake.calls(), ["stage moved", "unstage moved", "stage h", "publish h"]);
        mounter.release("u1").await.unwrap();
        assert_eq!(world.fake.calls(), ["unpublish h", "unstage h"]);
        assert_eq!(world.left(), Vec::<PathBuf>::new());
    }
    std::fs::remove_dir_all(&world.root).unwrap();
}

#[tokio::test]
async fn orphaned_volumes_are_unstaged() {
    let world = World::new("tidy").await;
    let mounter = world.mounter();
    let paths = mounter.mount(&world.driver, "u1", mount_args(&persistent())).await.unwrap();
    mounter.unstage_orphans(&world.driver).await;
    assert_eq!(world.fake.calls(), ["stage h", "publish h"], "in use");
    std::fs::remove_dir_all(world.root.join("pods")).unwrap();
    world.mounter().unstage_orphans(&world.driver).await;
    assert_eq!(world.fake.calls(), ["unstage h"]);
    assert!(!paths.staging.exists());
    std::fs::remove_dir_all(&world.root).unwrap();
}
