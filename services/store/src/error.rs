//! Errors of the store and their gRPC statuses.

use std::sync::Arc;

use tonic::{Code, Status};

use crate::schema::Corruption;
use crate::wal::WalError;

/// A rejected request. All members reject it alike, so the error can travel in a Raft reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.text())]
#[repr(u32)]
pub enum Rejection {
    EmptyKey = 1,
    KeyNotFound,
    ValueProvided,
    LeaseProvided,
    TooManyOps,
    DuplicateKey,
    InvalidSortOption,
    RequestTooLarge,
    Compacted,
    FutureRevision,
    NoSpace,
    LeaseNotFound,
    LeaseExists,
    LeaseTtlTooLarge,
    MemberNotFound,
    BadTransferee,
    NotLeader,
    NoLeader,
    LeaderChanged,
    Stopped,
    NoPeerListener,
    NotSupported,
    Timeout,
    LeaderFailed,
    TransferTimeout,
    BadMemberUrls,
    PeerUrlExists,
    NotEnoughStarted,
    Unhealthy,
    TooManyLearners,
    NotLearner,
    LearnerNotReady,
    LearnerOnly,
    Corrupt,
    RootUserNotExist,
    RootRoleNotExist,
    UserAlreadyExist,
    UserEmpty,
    UserNotFound,
    RoleAlreadyExist,
    RoleNotFound,
    RoleEmpty,
    AuthFailed,
    NoPasswordUser,
    PermissionNotGiven,
    PermissionDenied,
    RoleNotGranted,
    PermissionNotGranted,
    AuthNotEnabled,
    InvalidAuthToken,
    InvalidAuthMgmt,
    AuthOldRevision,
    HashedPassword,
    TooManyRequests,
}

/// Codes and messages are etcd's, since clients compare them.
const REJECTIONS: [(Rejection, Code, &str); 54] = [
    (Rejection::EmptyKey, Code::InvalidArgument, "etcdserver: key is not provided"),
    (Rejection::KeyNotFound, Code::InvalidArgument, "etcdserver: key not found"),
    (Rejection::ValueProvided, Code::InvalidArgument, "etcdserver: value is provided"),
    (Rejection::LeaseProvided, Code::InvalidArgument, "etcdserver: lease is provided"),
    (Rejection::TooManyOps, Code::InvalidArgument, "etcdserver: too many operations in txn request"),
    (Rejection::DuplicateKey, Code::InvalidArgument, "etcdserver: duplicate key given in txn request"),
    (Rejection::InvalidSortOption, Code::InvalidArgument, "etcdserver: invalid sort option"),
    (Rejection::RequestTooLarge, Code::InvalidArgument, "etcdserver: request is too large"),
    (Rejection::Compacted, Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted"),
    (Rejection::FutureRevision, Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision"),
    (Rejection::NoSpace, Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
    (Rejection::LeaseNotFound, Code::NotFound, "etcdserver: requested lease not found"),
    (Rejection::LeaseExists, Code::FailedPrecondition, "etcdserver: lease already exists"),
    (Rejection::LeaseTtlTooLarge, Code::OutOfRange, "etcdserver: too large lease TTL"),
    (Rejection::MemberNotFound, Code::NotFound, "etcdserver: member not found"),
    (Rejection::BadTransferee, Code::FailedPrecondition, "etcdserver: bad leader transferee"),
    (Rejection::NotLeader, Code::FailedPrecondition, "etcdserver: not leader"),
    (Rejection::NoLeader, Code::Unavailable, "etcdserver: no leader"),
    (Rejection::LeaderChanged, Code::Unavailable, "etcdserver: leader changed"),
    (Rejection::Stopped, Code::Unavailable, "etcdserver: server stopped"),
    (
        Rejection::NoPeerListener,
        Code::FailedPrecondition,
        "store: the members listen on no peer URL; start them with --listen-peer-urls and, for https, --peer-cert-file",
    ),
    (Rejection::NotSupported, Code::Unimplemented, "store: this operation is not supported"),
    (Rejection::Timeout, Code::Unavailable, "etcdserver: request timed out"),
    (
        Rejection::LeaderFailed,
        Code::Unavailable,
        "etcdserver: request timed out, possibly due to previous leader failure",
    ),
    (Rejection::TransferTimeout, Code::Unavailable, "etcdserver: request timed out, leader transfer took too long"),
    (Rejection::BadMemberUrls, Code::InvalidArgument, "etcdserver: given member URLs are invalid"),
    (Rejection::PeerUrlExists, Code::FailedPrecondition, "etcdserver: Peer URLs already exists"),
    (
        Rejection::NotEnoughStarted,
        Code::FailedPrecondition,
        "etcdserver: re-configuration failed due to not enough started members",
    ),
    (Rejection::Unhealthy, Code::Unavailable, "etcdserver: unhealthy cluster"),
    (Rejection::TooManyLearners, Code::FailedPrecondition, "etcdserver: too many learner members in cluster"),
    (Rejection::NotLearner, Code::FailedPrecondition, "etcdserver: can only promote a learner member"),
    (
        Rejection::LearnerNotReady,
        Code::FailedPrecondition,
        "etcdserver: can only promote a learner member which is in sync with leader",
    ),
    (Rejection::LearnerOnly, Code::FailedPrecondition, "etcdserver: rpc not supported for learner"),
    (Rejection::Corrupt, Code::DataLoss, "etcdserver: corrupt cluster"),
    (Rejection::RootUserNotExist, Code::FailedPrecondition, "etcdserver: root user does not exist"),
    (Rejection::RootRoleNotExist, Code::FailedPrecondition, "etcdserver: root user does not have root role"),
    (Rejection::UserAlreadyExist, Code::FailedPrecondition, "etcdserver: user name already exists"),
    (Rejection::UserEmpty, Code::InvalidArgument, "etcdserver: user name is empty"),
    (Rejection::UserNotFound, Code::FailedPrecondition, "etcdserver: user name not found"),
    (Rejection::RoleAlreadyExist, Code::FailedPrecondition, "etcdserver: role name already exists"),
    (Rejection::RoleNotFound, Code::FailedPrecondition, "etcdserver: role name not found"),
    (Rejection::RoleEmpty, Code::InvalidArgument, "etcdserver: role name is empty"),
    (Rejection::AuthFailed, Code::InvalidArgument, "etcdserver: authentication failed, invalid user ID or password"),
    (Rejection::NoPasswordUser, Code::Unknown, "auth: authentication failed, password was given for no password user"),
    (Rejection::PermissionNotGiven, Code::InvalidArgument, "etcdserver: permission not given"),
    (Rejection::PermissionDenied, Code::PermissionDenied, "etcdserver: permission denied"),
    (Rejection::RoleNotGranted, Code::FailedPrecondition, "etcdserver: role is not granted to the user"),
    (Rejection::PermissionNotGranted, Code::FailedPrecondition, "etcdserver: permission is not granted to the role"),
    (Rejection::AuthNotEnabled, Code::FailedPrecondition, "etcdserver: authentication is not enabled"),
    (Rejection::InvalidAuthToken, Code::Unauthenticated, "etcdserver: invalid auth token"),
    (Rejection::InvalidAuthMgmt, Code::InvalidArgument, "etcdserver: invalid auth management"),
    (Rejection::AuthOldRevision, Code::InvalidArgument, "etcdserver: revision of auth store is old"),
    (Rejection::HashedPassword, Code::InvalidArgument, "store: passwords have to come in clear text, not hashed"),
    (Rejection::TooManyRequests, Code::ResourceExhausted, "etcdserver: too many requests"),
];

impl Rejection {
    fn row(self) -> &'static (Rejection, Code, &'static str) {
        &REJECTIONS[self as usize - 1]
    }

    /// Returns the message that clients see.
    pub fn text(self) -> &'static str {
        self.row().2
    }

    pub fn code(self) -> Code {
        self.row().1
    }

    /// Finds an error by its number.
    pub fn from_number(number: u32) -> Option<Self> {
        let place = usize::try_from(number).ok()?.checked_sub(1)?;
        REJECTIONS.get(place).map(|row| row.0)
    }
}

/// Any failure of the store.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The request is rejected; the store is healthy.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// A record on disk is corrupt.
    #[error(transparent)]
    Corrupt(#[from] Corruption),
    /// The disk or RocksDB failed.
    #[error("storage: {0}")]
    Storage(#[from] rocksdb::Error),
    /// The Raft log failed or is corrupt.
    #[error("{0}")]
    Log(Arc<WalError>),
    /// The read needs the disk, but the caller does not want to wait for it.
    #[error("not in memory")]
    NotInMemory,
    /// The data directory, a certificate or the membership does not fit this member.
    #[error("data directory: {0}")]
    Layout(String),
    /// Consensus failed or stopped.
    #[error("consensus: {0}")]
    Consensus(String),
}

impl From<WalError> for Error {
    fn from(error: WalError) -> Error {
        Error::Log(Arc::new(error))
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        match error {
            Error::Rejected(rejection) => Status::new(rejection.code(), rejection.text()),
            Error::Corrupt(corruption) => Status::data_loss(format!("etcdserver: corrupt cluster: {corruption}")),
            Error::Consensus(reason) => Status::unavailable(format!("etcdserver: {reason}")),
            other => Status::internal(other.to_string()),
        }
    }
}

impl From<Error> for std::io::Error {
    fn from(error: Error) -> std::io::Error {
        std::io::Error::other(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_error_has_a_unique_table_entry() {
        for (place, row) in REJECTIONS.iter().enumerate() {
            assert_eq!(row.0 as usize, place + 1, "{:?} is out of order", row.0);
            assert_eq!(Rejection::from_number(row.0 as u32), Some(row.0));
        }
        assert_eq!(Rejection::from_number(0), None);
        assert_eq!(Rejection::from_number(99), None);
    }
}
