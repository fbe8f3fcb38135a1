//! Tests that the gRPC services follow the rules of the CSI specification. They call the services through the socket.

use std::collections::HashMap;
use std::path::Path;

use cri_api::csi::controller_client::ControllerClient;
use cri_api::csi::identity_client::IdentityClient;
use cri_api::csi::node_client::NodeClient;
use cri_api::csi::volume_capability::access_mode::Mode;
use cri_api::csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use cri_api::csi::volume_content_source::{SnapshotSource, Type as Content, VolumeSource};
use cri_api::csi::*;
use cri_api::registration::InfoRequest;
use cri_api::registration::registration_client::RegistrationClient;
use futures_util::future::join_all;
use storage_api::{DRIVER, TOPOLOGY_KEY};
use tonic::Code::{self, AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, OutOfRange, ResourceExhausted};
use tonic::transport::Channel;

use crate::driver::testing::{self, Lab, devices, shell};

const MIB: i64 = 1 << 20;

/// Calls a method with a copy of a request in which the given fields are replaced. Returns the response, or the gRPC
/// status code of the error.
macro_rules! call {
    ($client:expr, $method:ident, $request:expr $(, $field:ident = $value:expr)*) => {
        async {
            #[allow(unused_mut)]
            let mut request = $request.clone();
            $(request.$field = $value.into();)*
            $client.clone().$method(request).await.map(tonic::Response::into_inner).map_err(|status| status.code())
        }
    };
}

/// Calls a method once for each row `field = value => code;`, with that field of the request replaced, and asserts that
/// the call fails with that status code.
macro_rules! refuses {
    ($client:expr, $method:ident, $request:expr, $($($field:ident = $value:expr),* => $code:expr;)*) => {
        $(
            let code = call!($client, $method, $request $(, $field = $value)*).await.err();
            assert_eq!(code, Some($code), "{}", stringify!($($field = $value),*));
        )*
    };
}

/// Serves the driver as the node `n1`, finds its socket through the registration socket as the kubelet does, and runs
/// the test with clients of the Controller and Node services.
fn run(test: impl AsyncFnOnce(&Lab, ControllerClient<Channel>, NodeClient<Channel>)) {
    testing::run(async |lab| {
        let registry = lab.root.join(format!("plugins_registry/{DRIVER}-reg.sock"));
        let client = async {
            let mut registration = RegistrationClient::new(cri_api::connect_unix(&registry));
            let info = registration.get_info(InfoRequest {}).await.unwrap().into_inner();
            assert_eq!((info.r#type.as_str(), info.name.as_str()), ("CSIPlugin", DRIVER));
            let channel = cri_api::connect_unix(info.endpoint);
            test(lab, ControllerClient::new(channel.clone()), NodeClient::new(channel)).await;
        };
        tokio::select! {
            biased;
            ended = super::serve(lab.driver.clone(), "n1".to_owned(), lab.root.clone()) => panic!("{ended:?}"),
            () = client => {}
        }
    });
}

/// Builds a capability. `fs_type` is `block` for a raw block volume, or empty for any file system.
fn capability(fs_type: &str, mode: Mode) -> VolumeCapability {
    let access_type = match fs_type {
        "block" => AccessType::Block(BlockVolume {}),
        _ => AccessType::Mount(MountVolume { fs_type: fs_type.to_owned(), ..MountVolume::default() }),
    };
    VolumeCapability { access_type: Some(access_type), access_mode: Some(AccessMode { mode: mode.into() }) }
}

fn writer(fs_type: &str) -> VolumeCapability {
    capability(fs_type, Mode::SingleNodeMultiWriter)
}

fn multi_node_writer() -> VolumeCapability {
    capability("", Mode::MultiNodeMultiWriter)
}

/// Builds a capacity range. A limit of 0 means that there is no limit.
fn range(required_mib: i64, limit_mib: i64) -> CapacityRange {
    CapacityRange { required_bytes: required_mib * MIB, limit_bytes: limit_mib * MIB }
}

fn pair(name: &str, value: &str) -> HashMap<String, String> {
    [(name.to_owned(), value.to_owned())].into()
}

fn topology(node: &str) -> Topology {
    Topology { segments: pair(TOPOLOGY_KEY, node) }
}

/// Builds the source from which a new volume is copied.
fn from(content: Content) -> VolumeContentSource {
    VolumeContentSource { r#type: Some(content) }
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// Builds a valid request for a volume of 20 MiB.
fn new_volume(name: &str, fs_type: &str) -> CreateVolumeRequest {
    let (capacity_range, volume_capabilities) = (Some(range(20, 0)), vec![writer(fs_type)]);
    CreateVolumeRequest { name: name.to_owned(), capacity_range, volume_capabilities, ..Default::default() }
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn the_plugin_describes_itself() {
    run(async |lab, controller, node| {
        let identity = IdentityClient::new(cri_api::connect_unix(lab.root.join(format!("plugins/{DRIVER}/csi.sock"))));
        let info = call!(identity, get_plugin_info, GetPluginInfoRequest {}).await.unwrap();
        assert!(info.name == DRIVER && !info.vendor_version.is_empty());
        assert_eq!(call!(identity, probe, ProbeRequest {}).await.unwrap().ready, Some(true));
        let plugin = call!(identity, get_plugin_capabilities, GetPluginCapabilitiesRequest {}).await.unwrap();
        let of_controller = call!(controller, controller_get_capabilities, ControllerGetCapabilitiesRequest {}).await;
        let of_node = call!(node, node_get_capabilities, NodeGetCapabilitiesRequest {}).await.unwrap();
        // These are the numbers of capabilities that the Identity, Controller and Node services advertise.
        assert_eq!(plugin.capabilities.len(), 3);
        assert_eq!(of_controller.unwrap().capabilities.len(), 8);
        assert_eq!(of_node.capabilities.len(), 4);
        let info = call!(node, node_get_info, NodeGetInfoRequest {}).await.unwrap();
        assert_eq!((info.node_id.as_str(), info.accessible_topology), ("n1", Some(topology("n1"))));

        let request = GetCapacityRequest::default();
        let space = call!(controller, get_capacity, request, accessible_topology = topology("n1")).await.unwrap();
        // The test's default disk has 14 GiB, of which a part is kept free.
        assert!(space.available_capacity > 10240 * MIB && space.maximum_volume_size == Some(space.available_capacity));
        // There is no capacity on another node, on an unknown disk, or for access from several nodes.
        for response in [
            call!(controller, get_capacity, request, accessible_topology = topology("n2")).await,
            call!(controller, get_capacity, request, parameters = pair("disk", "no")).await,
            call!(controller, get_capacity, request, volume_capabilities = [multi_node_writer()]).await,
        ] {
            assert_eq!(response.unwrap().available_capacity, 0);
        }
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn creating_and_deleting_volumes_is_idempotent_and_invalid_requests_fail() {
    run(async |lab, controller, _| {
        let request = new_volume("a", "");
        refuses!(controller, create_volume, request,
            name = "" => InvalidArgument;
            volume_capabilities = [] => InvalidArgument;
            volume_capabilities = [VolumeCapability::default()] => InvalidArgument;
            volume_capabilities = [multi_node_writer()] => InvalidArgument;
            volume_capabilities = [writer("btrfs")] => InvalidArgument;
            volume_capabilities = [writer(""), writer("block")] => InvalidArgument;
            parameters = pair("replicas", "3") => InvalidArgument;
            mutable_parameters = pair("iops", "3") => InvalidArgument;
            capacity_range = range(-1, 0) => InvalidArgument;
            capacity_range = range(30, 20) => InvalidArgument;
            // The next three sizes are too small for ext4, too large for any volume, and too large for this disk.
            capacity_range = range(1, 2) => OutOfRange;
            capacity_range = range(1 << 30, 0) => OutOfRange;
            capacity_range = range(1 << 20, 0) => ResourceExhausted;
            accessibility_requirements = TopologyRequirement { requisite: vec![topology("n2")] } => ResourceExhausted;
            volume_content_source = from(Content::Volume(VolumeSource { volume_id: "a".into() })) => NotFound;
            volume_content_source = from(Content::Snapshot(SnapshotSource { snapshot_id: "../x".into() })) => NotFound;
        );
        assert_eq!(lab.driver.records(storage_api::Kind::Volume), []);
        let expected = Volume {
            capacity_bytes: 20 * MIB,
            volume_id: "a".into(),
            content_source: None,
            accessible_topology: vec![topology("n1")],
        };
        // Concurrent identical requests all succeed. Afterwards, a different request for the same name is a conflict.
        for made in join_all((0..8).map(|_| call!(controller, create_volume, request))).await {
            assert_eq!(made.unwrap().volume.as_ref(), Some(&expected));
        }
        refuses!(controller, create_volume, request,
            // The existing 20 MiB are below the first range and above the second.
            capacity_range = range(40, 0) => AlreadyExists;
            capacity_range = range(16, 16) => AlreadyExists;
            volume_capabilities = [writer("xfs")] => AlreadyExists;
            parameters = pair("disk", "old") => AlreadyExists;
        );
        // CSI allows any text as a name, and a request without a size.
        let oddly_named =
            call!(controller, create_volume, request, name = "../ü b", capacity_range = None).await.unwrap();

        let validate =
            ValidateVolumeCapabilitiesRequest { volume_id: "a".into(), volume_capabilities: vec![writer("")] };
        for (capability, is_valid) in
            [(writer("ext4"), true), (writer("xfs"), false), (writer("block"), false), (multi_node_writer(), false)]
        {
            let answer = call!(controller, validate_volume_capabilities, validate, volume_capabilities = [capability])
                .await
                .unwrap();
            assert_eq!((answer.confirmed.is_some(), answer.message.is_empty()), (is_valid, is_valid));
        }
        refuses!(controller, validate_volume_capabilities, validate,
            volume_id = "" => InvalidArgument;
            volume_capabilities = [] => InvalidArgument;
            volume_id = "no" => NotFound;
        );
        let delete = DeleteVolumeRequest::default();
        assert_eq!(call!(controller, delete_volume, delete).await, Err(InvalidArgument));
        // Deleting succeeds even if it is repeated, or if the ID is unknown or invalid.
        let ids = ["a", "a", "no", "..", &oddly_named.volume.unwrap().volume_id].map(str::to_owned);
        let deleted =
            join_all(ids.iter().map(|id| call!(controller, delete_volume, delete, volume_id = id.as_str()))).await;
        assert!(deleted.iter().all(Result::is_ok) && lab.driver.records(storage_api::Kind::Volume).is_empty());
        lab.assert_no_leftovers();
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn snapshots_outlive_their_volumes_and_lists_have_pages() {
    run(async |lab, controller, _| {
        for name in ["a", "b", "c"] {
            call!(controller, create_volume, new_volume(name, "block")).await.unwrap();
        }
        let request = CreateSnapshotRequest { name: "s".into(), source_volume_id: "a".into(), ..Default::default() };
        refuses!(controller, create_snapshot, request,
            name = "" => InvalidArgument;
            source_volume_id = "" => InvalidArgument;
            parameters = pair("x", "y") => InvalidArgument;
            source_volume_id = "no" => NotFound;
        );
        // Concurrent identical requests all return the same snapshot.
        let made = join_all((0..4).map(|_| call!(controller, create_snapshot, request))).await;
        let snapshot = made[0].clone().unwrap().snapshot.unwrap();
        assert!(made.iter().all(|other| *other == made[0]));
        assert!(snapshot.ready_to_use && snapshot.creation_time.is_some() && snapshot.size_bytes == 20 * MIB);
        refuses!(controller, create_snapshot, request, source_volume_id = "b" => AlreadyExists;);
        call!(controller, create_snapshot, request, name = "t", source_volume_id = "b").await.unwrap();

        // The two pages list `a`, `b` and `c`, although `a` is deleted between the requests.
        let list = ListVolumesRequest { max_entries: 2, ..Default::default() };
        let first = call!(controller, list_volumes, list).await.unwrap();
        call!(controller, delete_volume, DeleteVolumeRequest { volume_id: "a".into() }).await.unwrap();
        let second = call!(controller, list_volumes, list, starting_token = first.next_token.as_str()).await.unwrap();
        let ids = first.entries.into_iter().chain(second.entries).map(|entry| entry.volume.unwrap().volume_id);
        assert_eq!((ids.collect::<String>().as_str(), second.next_token.as_str()), ("abc", ""));
        refuses!(controller, list_volumes, list,
            starting_token = "x" => Code::Aborted;
            max_entries = -1 => InvalidArgument;
        );
        // Each row has the two filters and the concatenated IDs of the snapshots that match. Empty filters match all.
        for (snapshot_id, volume_id, expected) in [("", "", "st"), ("t", "", "t"), ("", "a", "s"), ("no", "", "")] {
            let list = ListSnapshotsRequest::default();
            let found =
                call!(controller, list_snapshots, list, snapshot_id = snapshot_id, source_volume_id = volume_id).await;
            let ids = found.unwrap().entries.into_iter().map(|entry| entry.snapshot.unwrap().snapshot_id);
            assert_eq!(ids.collect::<String>(), expected);
        }

        let content = from(Content::Snapshot(SnapshotSource { snapshot_id: "s".into() }));
        let restore = CreateVolumeRequest { volume_content_source: Some(content.clone()), ..new_volume("d", "block") };
        refuses!(controller, create_volume, restore,
            // The snapshot has 20 MiB, so the volume must not be smaller.
            capacity_range = range(10, 0) => OutOfRange;
            // The snapshot of a block volume cannot be mounted as a file system.
            volume_capabilities = [writer("")] => InvalidArgument;
            // The volume `b` exists, and was not restored from this snapshot.
            name = "b" => AlreadyExists;
        );
        assert_eq!(
            call!(controller, create_volume, restore).await.unwrap().volume.unwrap().content_source,
            Some(content)
        );
        // An empty ID is refused, but deleting the snapshot twice is not an error.
        for (id, expected) in [("", Some(InvalidArgument)), ("s", None), ("s", None)] {
            assert_eq!(
                call!(controller, delete_snapshot, DeleteSnapshotRequest { snapshot_id: id.into() }).await.err(),
                expected
            );
        }
        // Repeating the restore succeeds, although its snapshot is gone.
        call!(controller, create_volume, restore).await.unwrap();
        lab.assert_no_leftovers();
    });
}

/// Valid requests for the four steps of mounting and unmounting one volume.
struct Calls {
    stage: NodeStageVolumeRequest,
    publish: NodePublishVolumeRequest,
    unpublish: NodeUnpublishVolumeRequest,
    unstage: NodeUnstageVolumeRequest,
}

fn calls(lab: &Lab, id: &str, fs_type: &str) -> Calls {
    let (volume_id, staging_target_path, target_path) = (id.to_owned(), text(&lab.staging(id)), text(&lab.target(id)));
    let volume_capability = Some(writer(fs_type));
    Calls {
        unstage: NodeUnstageVolumeRequest { volume_id: id.into(), staging_target_path: staging_target_path.clone() },
        unpublish: NodeUnpublishVolumeRequest { volume_id: id.into(), target_path: target_path.clone() },
        stage: NodeStageVolumeRequest {
            volume_id: id.into(),
            staging_target_path: staging_target_path.clone(),
            volume_capability: volume_capability.clone(),
            ..Default::default()
        },
        publish: NodePublishVolumeRequest {
            volume_id,
            staging_target_path,
            target_path,
            volume_capability,
            ..Default::default()
        },
    }
}

/// Runs the same calls on three volumes: `a` is an image with a file system, `b` is a raw block image, and `c` is a
/// directory. A volume in use has two mounts, one from staging and one from publishing. `b` has only the latter.
#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn node_calls_may_be_repeated_concurrent_or_out_of_order() {
    run(async |lab, controller, node| {
        for (id, fs_type, kind, wrong_fs_type) in
            [("a", "", "image", "xfs"), ("b", "block", "image", ""), ("c", "", "directory", "block")]
        {
            call!(controller, create_volume, new_volume(id, fs_type), parameters = pair("type", kind)).await.unwrap();
            let Calls { stage, publish, unpublish, unstage } = calls(lab, id, fs_type);
            let mounts = || shell(&lab.root, "findmnt -rno TARGET | grep -cE \"^$PWD/(pods|staging)\" || true");
            // Before staging, unmounting succeeds and publishing fails.
            call!(node, node_unpublish_volume, unpublish).await.unwrap();
            call!(node, node_unstage_volume, unstage).await.unwrap();
            assert_eq!(call!(node, node_publish_volume, publish).await, Err(FailedPrecondition));
            refuses!(node, node_stage_volume, stage,
                volume_id = "" => InvalidArgument;
                staging_target_path = "" => InvalidArgument;
                staging_target_path = "relative" => InvalidArgument;
                volume_capability = None => InvalidArgument;
                volume_capability = writer(wrong_fs_type) => FailedPrecondition;
                volume_capability = multi_node_writer() => FailedPrecondition;
                // Something else is mounted at this path.
                staging_target_path = "/proc" => AlreadyExists;
                volume_id = "no" => NotFound;
            );
            assert!(join_all((0..4).map(|_| call!(node, node_stage_volume, stage))).await.iter().all(Result::is_ok));
            assert!(
                join_all((0..4).map(|_| call!(node, node_publish_volume, publish))).await.iter().all(Result::is_ok)
            );
            assert_eq!(mounts(), if id == "b" { "1" } else { "2" });
            // An image uses one loop device, and a directory uses none.
            assert_eq!(devices(&lab.root.join("var")).len(), usize::from(kind == "image"));
            let second = text(&lab.target("second"));
            let exclusive = capability(fs_type, Mode::SingleNodeSingleWriter);
            refuses!(node, node_publish_volume, publish,
                volume_id = "" => InvalidArgument;
                target_path = "" => InvalidArgument;
                volume_capability = None => InvalidArgument;
                staging_target_path = "" => FailedPrecondition;
                // The volume is already published at this path as writable.
                readonly = true => AlreadyExists;
                // A second target cannot have exclusive access while the first is published.
                target_path = second.as_str(), volume_capability = exclusive => FailedPrecondition;
                volume_id = "no" => NotFound;
            );
            call!(node, node_publish_volume, publish, target_path = second.as_str()).await.unwrap();
            call!(node, node_unpublish_volume, unpublish, target_path = second).await.unwrap();
            refuses!(controller, delete_volume, DeleteVolumeRequest::default(), volume_id = id => FailedPrecondition;);
            refuses!(node, node_unpublish_volume, unpublish,
                volume_id = "" => InvalidArgument;
                target_path = "" => InvalidArgument;
            );
            refuses!(node, node_unstage_volume, unstage,
                volume_id = "" => InvalidArgument;
                staging_target_path = "" => InvalidArgument;
            );
            // Unmounting an unknown volume succeeds so that its pod can end, but leaves other volumes mounted.
            call!(node, node_unpublish_volume, unpublish, volume_id = "no").await.unwrap();
            call!(node, node_unstage_volume, unstage, volume_id = "no").await.unwrap();
            assert_eq!(mounts(), if id == "b" { "1" } else { "2" });
            assert!(
                join_all((0..4).map(|_| call!(node, node_unpublish_volume, unpublish))).await.iter().all(Result::is_ok)
            );
            assert!(
                join_all((0..4).map(|_| call!(node, node_unstage_volume, unstage))).await.iter().all(Result::is_ok)
            );
            assert!(mounts() == "0" && !lab.target(id).exists() && devices(&lab.root.join("var")).is_empty());
        }
    });
}

#[test]
#[ignore = "needs root, xfsprogs and e2fsprogs"]
fn statistics_are_those_of_df_and_follow_an_expansion() {
    run(async |lab, controller, node| {
        for (id, fs_type) in [("a", "xfs"), ("b", "block")] {
            call!(controller, create_volume, new_volume(id, fs_type)).await.unwrap();
            let volume_path = text(&lab.start(id).await.unwrap());
            let capacity_range = Some(range(600, 0));
            let expand =
                ControllerExpandVolumeRequest { volume_id: id.into(), capacity_range, volume_capability: None };
            let stats = NodeGetVolumeStatsRequest {
                volume_id: id.into(),
                volume_path: volume_path.clone(),
                ..Default::default()
            };
            let grow =
                NodeExpandVolumeRequest { volume_id: id.into(), volume_path, capacity_range, ..Default::default() };
            refuses!(controller, controller_expand_volume, expand,
                volume_id = "" => InvalidArgument;
                capacity_range = None => InvalidArgument;
                volume_capability = writer("ext4") => InvalidArgument;
                capacity_range = range(1 << 30, 0) => OutOfRange;
                volume_id = "no" => NotFound;
            );
            refuses!(node, node_expand_volume, grow,
                volume_id = "" => InvalidArgument;
                volume_path = "" => InvalidArgument;
                // The valid size is refused too, because the Controller service has not expanded the image yet.
                capacity_range = capacity_range => OutOfRange;
                volume_path = "some/path" => NotFound;
                volume_id = "no" => NotFound;
            );
            refuses!(node, node_get_volume_stats, stats,
                volume_id = "" => InvalidArgument;
                volume_path = "" => InvalidArgument;
                volume_path = "some/path" => NotFound;
                volume_id = "no" => NotFound;
            );
            // Only the file system of `a` needs an expansion on the node. The second round checks idempotence.
            for _ in 0..2 {
                let expanded = call!(controller, controller_expand_volume, expand).await.unwrap();
                assert_eq!((expanded.capacity_bytes, expanded.node_expansion_required), (600 * MIB, id == "a"));
                assert_eq!(call!(node, node_expand_volume, grow).await.unwrap().capacity_bytes, 600 * MIB);
            }
            let usage = call!(node, node_get_volume_stats, stats).await.unwrap().usage;
            let found: Vec<String> =
                usage.iter().map(|row| format!("{} {} {}", row.total, row.used, row.available)).collect();
            // The statistics must equal the output of `df`. The block volume `b` reports only its size.
            let reference_command = match id {
                "a" => "df -B1 --output=size,used,avail,itotal,iused,iavail pods/a | tail -1 | xargs",
                _ => "echo $(blockdev --getsize64 pods/b) 0 0",
            };
            // The file system's metadata takes a part of the 600 MiB.
            assert!(usage[0].total > 500 * MIB);
            assert_eq!(found.join(" "), shell(&lab.root, reference_command));
        }
    });
}
