//! Flags of kube-scheduler.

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
