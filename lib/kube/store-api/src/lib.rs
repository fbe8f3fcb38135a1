//! The etcd v3 API as Rust types, clients and server traits. The wire format is etcd's.
//!
//! Contains messages and nothing else: no defaults, no retries, no storage. Start reading at `proto/etcd.proto`; keys
//! and values are [`bytes::Bytes`](prost::bytes::Bytes).

pub mod codec;

/// Key-value pairs and events.
#[allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated")]
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

/// Messages of users, roles and their permissions.
#[allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated")]
pub mod authpb {
    tonic::include_proto!("authpb");
}

/// The KV, Watch, Lease, Cluster, Maintenance and Auth services.
#[allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated")]
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// The standard gRPC health service.
#[allow(missing_docs, clippy::all, clippy::pedantic, reason = "generated")]
pub mod health {
    tonic::include_proto!("grpc.health.v1");
}

/// Default limit of a request's size in bytes: 1.5 MiB, as in etcd.
pub const MAX_REQUEST_BYTES: usize = 3 << 19;

/// Request metadata with which a call or a watch fails, instead of waiting, while the member has no leader. As in etcd,
/// its value is `true`.
pub const REQUIRE_LEADER: &str = "hasleader";

/// Metadata of the response to Status, which etcd lacks: the recent duration of a sync of the log, in microseconds.
pub const SYNC_MICROS: &str = "corten-wal-fsync-micros";

/// Among the errors of Status while the member's disk has no room for writes. etcd lacks it.
pub const DISK_FULL: &str = "the member's disk is full";
