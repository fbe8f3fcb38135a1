//! NodePodAddresses lets a node report only pod addresses of its own: those in its pod CIDRs, or for a pod with
//! `hostNetwork`, those of its Node. NetworkPolicies, Services and DNS trust a pod's status, so a false address would
//! give the pod's rights and traffic to somebody else.

use std::net::IpAddr;

use apimachinery::field_mask::FieldMask::{self, Keep, Only};
use ipnet::IpNet;
use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Plugin, get_object};
use crate::authz::node_identity::NodeIdentity;
use crate::context::Context;
use api_resources::strategy::tree::{bool_at, items, str_at};

const ADDRESSES: FieldMask = Only(&[("spec", Keep), ("status", Only(&[("addresses", Keep)]))]);

/// Upstream has no such plugin. It is no part of NodeRestriction, because other pod networks may ignore pod CIDRs.
pub struct NodePodAddresses;

impl Plugin for NodePodAddresses {
    fn name(&self) -> &'static str {
        "NodePodAddresses"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if (request.resource.group(), request.resource.plural(), request.subresource)
                != ("", "pods", Some("status"))
            {
                return Ok(());
            }
            let Some(NodeIdentity { node, .. }) = NodeIdentity::of(cx.user) else { return Ok(()) };
            // A pod keeps its addresses when its Node is registered again with other ranges.
            let had = request.old.map(addresses).unwrap_or_default();
            let mut added = addresses(request.object);
            added.retain(|address| !had.contains(address));
            if added.is_empty() {
                return Ok(());
            }
            let object =
                get_object(cx, "", "nodes", "", node).await?.map(|found| found.masked(&ADDRESSES)).unwrap_or_default();
            let (field, ranges) = own_ranges(&object, request.object);
            let is_own =
                |text: &str| text.parse().is_ok_and(|ip: IpAddr| ranges.iter().any(|range| range.contains(&ip)));
            let Some(foreign) = added.into_iter().find(|address| !is_own(address)) else { return Ok(()) };
            Err(request.forbidden(&format!(
                "node {node:?} cannot report the pod address {foreign}, which is not in its {field}"
            )))
        })
    }
}

fn addresses(pod: &Value) -> Vec<&str> {
    let listed = items(pod, &["status", "podIPs"]).iter().map(|entry| str_at(entry, &["ip"]));
    listed.chain([str_at(pod, &["status", "podIP"])]).filter(|address| !address.is_empty()).collect()
}

/// Returns the field of the Node that bounds a pod's addresses, with its contents.
fn own_ranges(node: &Value, pod: &Value) -> (&'static str, Vec<IpNet>) {
    if bool_at(pod, &["spec", "hostNetwork"]) {
        let own = items(node, &["status", "addresses"]).iter().map(|entry| str_at(entry, &["address"]));
        return ("status.addresses", own.filter_map(|text| text.parse::<IpAddr>().ok()).map(IpNet::from).collect());
    }
    let listed = items(node, &["spec", "podCIDRs"]).iter().chain([&node["spec"]["podCIDR"]]);
    ("spec.podCIDRs", listed.filter_map(|range| range.as_str()?.parse().ok()).collect())
}
