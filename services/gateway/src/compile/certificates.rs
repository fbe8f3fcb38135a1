//! Chooses the certificates of an Ingress's hosts, as ingress-nginx does (`createServers`, `extractTLSSecretName`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use apimachinery::{meta, tree};
use serde_json::Value;

use super::budget::COMPARISON_COST;
use super::{Compiler, problem};
use crate::model::{Certificate, Listener};

impl Compiler<'_> {
    /// Adds the certificates of an Ingress to the listener. Call this for the Ingresses in order of age, the oldest
    /// first.
    ///
    /// A host in the Ingress's rules gets the certificate that `spec.tls` lists for it, or else any certificate of the
    /// Ingress that is valid for it. Every listed certificate also becomes a fallback for the hosts of its `spec.tls`
    /// entry. A fallback is presented to clients only if no valid certificate was found for the host.
    pub(super) fn ingress_certificates(&mut self, ingress: &Arc<Value>, listener: &mut Listener) {
        let mut all = Vec::new();
        // The name of the first Secret that is listed for each host, and its certificate.
        let mut listed: BTreeMap<&str, (&str, Arc<Certificate>)> = BTreeMap::new();
        for entry in tree::items(ingress, &["spec", "tls"]) {
            let Some(name) = entry["secretName"].as_str().filter(|name| !name.is_empty()) else { continue };
            let certificate = match self.certificate(meta::namespace(ingress), name) {
                Ok(certificate) => certificate,
                Err(problem) => {
                    self.warn(ingress, problem);
                    continue;
                }
            };
            let hosts: Vec<&str> = tree::items(entry, &["hosts"]).iter().filter_map(Value::as_str).collect();
            // The empty name stands for any host.
            for host in if hosts.is_empty() { vec![""] } else { hosts } {
                listed.entry(host).or_insert((name, Arc::clone(&certificate)));
                // Each TLS handshake searches this list, so it must not hold duplicates.
                let fallbacks = listener.fallback_certificates.entry(host);
                if !fallbacks.iter().any(|fallback| Arc::ptr_eq(fallback, &certificate)) {
                    fallbacks.push(Arc::clone(&certificate));
                }
            }
            all.push(certificate);
        }
        // Only the hosts that the Ingress's namespace is allowed to use get a certificate.
        let hosts = tree::items(ingress, &["spec", "rules"]).iter().map(|rule| tree::str_at(rule, &["host"]));
        let allowed_hosts: BTreeSet<&str> =
            hosts.filter(|host| !host.is_empty() && listener.owners.admits(host, meta::namespace(ingress))).collect();
        for host in allowed_hosts {
            let listed_for_host = listed.get(host);
            let is_listed_valid = listed_for_host.is_some_and(|(_, certificate)| certificate.is_for(host));
            if !is_listed_valid && let Some((name, _)) = listed_for_host {
                let message = format!("the certificate in Secret {name} is not valid for {host}");
                self.warn(ingress, problem("InvalidCertificateRef", message));
            }
            // If no valid certificate is listed for the host, all of the Ingress's certificates are searched below. The
            // search is charged to the namespace's budget, which limits the CPU and memory that one tenant can use in
            // the gateway.
            if !is_listed_valid && let Err(problem) = self.charge(ingress, all.len() * COMPARISON_COST) {
                self.warn(ingress, problem);
                return;
            }
            let mut candidates = listed_for_host.map(|(_, certificate)| certificate).into_iter().chain(&all);
            if let Some(certificate) = candidates.find(|certificate| certificate.is_for(host)) {
                let chosen = listener.certificates.entry(host);
                // A younger Ingress cannot replace the certificate of a host.
                if chosen.is_empty() {
                    chosen.push(Arc::clone(certificate));
                }
            }
        }
    }
}
