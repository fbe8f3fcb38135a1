//! Items of the network configuration that are not in effect.

use machine_config::network::Selector;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Problem {
    #[error("{0}: there is no such link")]
    NoLink(String),
    #[error("{0}: no unused NIC matches")]
    NoMatchingNic(Selector),
    #[error("{selector}: several NICs match, but only {chosen} can have the static addresses")]
    Ambiguous { selector: Selector, chosen: String },
    #[error("{0}: another link has this name")]
    NameTaken(String),
    #[error("{bond}: the primary {primary} is not among its members")]
    NoPrimary { bond: String, primary: String },
    #[error("{link}: {reason}")]
    Refused { link: String, reason: String },
    #[error("cannot read the state of the network: {0}")]
    Unobservable(String),
}
