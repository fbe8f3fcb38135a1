//! Warnings for kinds that this version stores but does not act on, so that users do not rely on them.

use super::Resource;

/// Group, plural and the missing behaviour. Remove a row once its kind is implemented.
pub(super) const TABLE: &[(&str, &str, &str)] =
    &[("networking.k8s.io", "ingresses", "no traffic is routed unless you install an ingress controller")];

/// The warning for a new object of this resource.
pub(super) fn warning(res: &Resource) -> Option<String> {
    let (_, _, missing) = TABLE.iter().find(|(group, plural, _)| *plural == res.plural() && *group == res.group())?;
    Some(format!("this version of Corten stores {} objects without acting on them: {missing}", res.kind()))
}
