//! Implements the annotation `ssl-passthrough`, with which a host's TLS connections are forwarded to a backend without
//! being decrypted.
//!
//! Passthrough bypasses all path rules of the host. It is therefore granted only to the namespace of the host's oldest
//! Ingress, and only if no Ingress of that namespace is *guarded*. A guarded Ingress restricts access or is *closed*,
//! which means that it answers with status 500 because it cannot be served safely.

use std::collections::BTreeSet;

use apimachinery::meta;
use serde_json::Value;

use super::{Action, Host, Plan};
use crate::Finding;

impl<'a> Plan<'a> {
    /// Returns the index of the Ingress and the backend that receive the host's TLS connections. Every other Ingress
    /// that asks for passthrough gets a [`Finding`] that says why it was refused, unless that Ingress is closed.
    pub(super) fn passthrough(&mut self, name: &str, host: &Host<'a>) -> Option<(usize, &'a Value)> {
        let locations = || host.locations.iter().chain(&host.default_backend);
        let members: BTreeSet<usize> = locations().map(|location| location.ingress).collect();
        // The Ingresses are ordered by age, so the lowest index is the oldest Ingress.
        let oldest = *members.first()?;
        let owner_namespace = meta::namespace(self.ingresses[oldest].object);
        let is_restricted = members
            .iter()
            .map(|index| &self.ingresses[*index])
            .any(|ingress| meta::namespace(ingress.object) == owner_namespace && ingress.is_guarded());
        let mut found = None;
        for index in members {
            let ingress = &mut self.ingresses[index];
            if !ingress.annotations.transport.ssl_passthrough || ingress.is_closed {
                continue;
            }
            let root = locations().find(|location| location.ingress == index && matches!(location.path, "/" | ""));
            let fault = if name.is_empty() || name.starts_with('*') {
                "needs a rule for one host name"
            } else if found.is_some() || meta::namespace(ingress.object) != owner_namespace {
                "is ignored because an older Ingress takes precedence"
            } else if is_restricted {
                "would bypass the restrictions of another Ingress"
            } else if let Some(Action::Forward { backend, .. }) = root.map(|location| &location.action) {
                found = Some((index, *backend));
                continue;
            } else {
                "needs a backend for the path /"
            };
            ingress
                .findings
                .insert(Finding::ignored("UnusedPassthrough", &format!("ssl-passthrough for {name:?} {fault}")));
        }
        found
    }
}
