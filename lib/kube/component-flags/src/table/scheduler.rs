//! Flags of kube-scheduler.
//!
//! Each group starts with how Corten treats the group's settings, and a reason or advice for the user:
//!
//! - `Managed`: Corten sets the value itself, so the machine configuration must not.
//! - `NotFollowed`: The setting is ignored with a warning.
//! - `Refused`: The setting is an error.
//!
//! `unless` lists the values that match what Corten does anyway, and so cause neither a warning nor an error.

use crate::kind::Kind::{Duration, Text};
use crate::setting::Support::{Managed, NotFollowed, Refused};
use crate::setting::{Group, flag};

pub(crate) const SETTINGS: &[Group] = &[
    (Managed("set cluster.scheduler.config"), &[flag("config", Text)]),
    (
        NotFollowed("the time until an unschedulable pod is tried again is fixed"),
        &[flag("pod-max-in-unschedulable-pods-duration", Duration).unless(&["5m"])],
    ),
    (Refused("the settings are in cluster.scheduler.config"), &[flag("write-config-to", Text)]),
];
