//! The machine API as Rust types, client and server trait.
//!
//! Owns the message shapes, the port and the names in certificates that both sides must agree on, and the [`dashboard`]
//! that both sides draw. Must never do I/O of its own. Start reading at `proto/machine.proto`.

pub mod dashboard;
pub mod disk_contents;

/// Code generated from `proto/machine.proto`.
#[allow(missing_docs, clippy::all, clippy::pedantic, clippy::unwrap_used, clippy::expect_used)]
pub mod v1 {
    tonic::include_proto!("corten.machine.v1");
}

/// The same file as a `FileDescriptorSet`, without its comments.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors"));

/// [`DESCRIPTORS`] with the comments, from which the API's reference is generated. No service uses it.
pub const COMMENTED_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/commented_descriptors"));

/// TCP port of the machine API.
pub const PORT: u16 = 50000;

/// What machined and the service `dashboard` agree on.
pub mod web {
    pub const PORT: u16 = 10443;
    /// Has a [`crate::v1::SignIn`] for each link that has not been used, named by its code.
    pub const LINKS: &str = "/run/corten/sign-in";
    /// How long a link can wait to be used.
    pub const LINK_SECONDS: i64 = 600;
    /// The longest life of a session.
    pub const SESSION_SECONDS: i64 = 12 * 3600;
    pub const DATA_DIRECTORY: &str = "/var/lib/dashboard";
}

/// The subject organization of administrators' client certificates.
pub const ADMIN: &str = "os:admin";

/// The organization of those who may also restart services and machines, besides what a [`READER`] may.
pub const OPERATOR: &str = "os:operator";

/// The organization of those who may see a machine's state and logs, but no secrets.
pub const READER: &str = "os:reader";

/// The organization of those who may take snapshots of the store.
pub const BACKUP: &str = "os:etcd:backup";

/// The organizations that people's certificates can have.
pub const ROLES: &[&str] = &[ADMIN, OPERATOR, READER, BACKUP];

/// The subject organization of machine certificates. Authorizes only the calls between machines.
pub const MACHINE: &str = "os:machine";

/// The lengths that an upgrade's trial may have. The software watchdog, which is set to one and a half, ends at 65535.
pub const TRIAL_SECONDS: std::ops::RangeInclusive<u64> = 10..=12 * 3600;

/// Maximum request size in bytes, well above [`CHUNK`].
pub const MAX_MESSAGE: usize = 4 * 1024 * 1024;

/// Recommended chunk size in bytes for streams.
pub const CHUNK: usize = 256 * 1024;

/// The metadata key that makes StoreRestore do nothing on a machine that has a store. Its value is ignored.
pub const KEEP_EXISTING_STORE: &str = "corten-keep-existing-store";
