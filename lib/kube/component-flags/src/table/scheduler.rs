//! Flags of kube-scheduler.
//!
//! Each group pairs a level of support in Corten with the settings that it applies to. `unless` lists the values that
//! match what Corten does anyway, and so cause neither a warning nor an error. See `setting.rs` for the types.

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
