//! Interprets Ingresses that were written for ingress-nginx or another Ingress controller.
//!
//! This crate owns the table of annotations, their parsing, and the order in which the paths of a host are matched. The
//! `gateway` service serves the resulting [`Plan`] and `cortenctl` prints its findings, so the two agree. The crate
//! must never do I/O. Start reading at `table.rs`.

mod annotations;
mod memo;
mod pattern;
mod plan;
mod table;
mod template;

pub use annotations::Annotations;
pub use annotations::access::{Access, BasicAuth, ExternalAuth, Limits};
pub use annotations::balancing::{Affinity, Canary, HeaderRule};
pub use annotations::cors::Cors;
pub use annotations::routing::{Redirect, Routing};
pub use annotations::transport::{ProxySsl, Transport};
pub use memo::Memo;
pub use pattern::{Overloaded, Pattern, PatternError, Patterns};
pub use plan::{Action, HOST_CLAIMED, Host, Ingress, Location, Matcher, Plan};
pub use template::{Part, Template};

/// The class whose Ingresses get ingress-nginx's defaults even if they have no annotations.
pub const NGINX_CLASS: &str = "nginx";

/// A problem that makes the gateway serve an Ingress differently from how it is written.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    pub effect: Effect,
    /// The reason of the Kubernetes Event that reports the finding.
    pub reason: &'static str,
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// Fails closed: requests get status 500, rather than reach a backend that may need protection.
    Closed,
    /// Requests are served as if the annotation or the path were not there.
    Ignored,
}

impl Finding {
    pub fn closed(reason: &'static str, fault: &str) -> Finding {
        Finding { effect: Effect::Closed, reason, message: format!("{fault}; answering 500") }
    }

    pub fn ignored(reason: &'static str, fault: &str) -> Finding {
        Finding { effect: Effect::Ignored, reason, message: format!("{fault}; ignoring it") }
    }
}
