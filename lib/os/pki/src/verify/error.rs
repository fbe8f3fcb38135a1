//! The reasons why a certificate is rejected. Where Go has the same error, the message is Go's, because users search
//! for these messages.

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    #[error("x509: malformed {0}")]
    Malformed(&'static str),
    #[error("x509: unhandled critical extension")]
    CriticalExtension,
    #[error("x509: certificate has expired or is not yet valid: current time {} is before {}", time(.now), time(.from))]
    NotYetValid { now: i64, from: i64 },
    #[error("x509: certificate has expired or is not yet valid: current time {} is after {}", time(.now), time(.until))]
    Expired { now: i64, until: i64 },
    #[error("x509: {0}")]
    Hostname(String),
    #[error("x509: certificate signed by unknown authority")]
    UnknownAuthority,
    /// A certificate has the issuer's name, but has not signed the certificate or is not allowed to sign.
    #[error(
        "x509: certificate signed by unknown authority (possibly because of \"{reason}\" while trying to verify \
         candidate authority certificate {name:?})"
    )]
    Candidate { name: String, reason: Box<VerifyError> },
    #[error("x509: invalid signature: parent certificate cannot sign this kind of certificate")]
    CannotSign,
    #[error("x509: certificate is not authorized to sign other certificates")]
    NotAuthorizedToSign,
    #[error("x509: too many intermediates for path length constraint")]
    PathLength,
    #[error("x509: certificate specifies an incompatible key usage")]
    Usage,
    #[error("x509: a root or intermediate certificate is not authorized to sign for this name: {0}")]
    NameConstraint(String),
    #[error("x509: the chain requires explicit certificate policies, which are not supported")]
    Policies,
    #[error("x509: {0} limit reached while verifying certificate chain")]
    Limit(&'static str),
    #[error("x509: invalid signature")]
    Signature,
    #[error("x509: cannot verify signature: insecure algorithm {0}")]
    InsecureAlgorithm(&'static str),
    #[error("x509: cannot verify signature: algorithm unimplemented")]
    UnknownAlgorithm,
    #[error("x509: an RSA key of {0} bits is refused: the key must have 2048 to 8192 bits")]
    KeySize(usize),
}

fn time(seconds: &i64) -> String {
    jiff::Timestamp::from_second(*seconds).map_or_else(|_| seconds.to_string(), |time| time.to_string())
}
