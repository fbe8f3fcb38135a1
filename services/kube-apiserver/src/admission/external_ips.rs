//! DenyServiceExternalIPs rejects additions to a Service's `spec.externalIPs`. Otherwise anyone who can write Services
//! could intercept the traffic of all nodes and pods to any address (CVE-2020-8554).

use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Plugin};
use crate::context::Context;
use api_resources::strategy::tree::items;

pub struct DenyServiceExternalIPs;

impl Plugin for DenyServiceExternalIPs {
    fn name(&self) -> &'static str {
        "DenyServiceExternalIPs"
    }

    fn is_enabled_by_default(&self) -> bool {
        false
    }

    fn validate<'a>(&'a self, _: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        let denied = request.is("", "services") && adds_addresses(request.object, request.old);
        let reason = "Use of external IPs is denied by admission control. Use the type LoadBalancer, or have the \
                      administrator set cluster.apiServer.denyExternalIPs to false.";
        Box::pin(std::future::ready(if denied { Err(request.forbidden(reason)) } else { Ok(()) }))
    }
}

/// Returns true if `new` has an external IP that `old` lacks.
fn adds_addresses(new: &Value, old: Option<&Value>) -> bool {
    let of = |service| items(service, &["spec", "externalIPs"]);
    let had = old.map(of).unwrap_or_default();
    of(new).iter().any(|address| !had.contains(address))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn new_external_ips_are_denied() {
        let service = |addresses: &[&str]| json!({"spec": {"externalIPs": addresses}});
        for (old, new, expected) in [
            (None, service(&[]), false),
            (None, service(&["192.0.2.1"]), true),
            (Some(service(&["192.0.2.1", "192.0.2.2"])), service(&["192.0.2.2"]), false),
            (Some(service(&["192.0.2.1"])), service(&["192.0.2.1", "192.0.2.2"]), true),
            (Some(json!({"spec": {}})), service(&["192.0.2.1"]), true),
        ] {
            assert_eq!(adds_addresses(&new, old.as_ref()), expected, "{old:?} {new}");
        }
    }
}
