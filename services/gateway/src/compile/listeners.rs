//! Compiles the listeners of a Gateway: validates them, detects conflicts, and decides which routes they admit.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use apimachinery::{meta, tree};
use serde_json::{Value, json};

use super::status::{condition, condition_unless};
use super::{Compiler, Problem, problem, refers_to};
use crate::cluster::{GROUP, port_number};
use crate::model::{Certificate, Listener, Mode};

/// A listener while routes are being attached to it.
pub(super) struct ListenerDraft<'a> {
    pub(super) spec: &'a Value,
    pub(super) port: u16,
    /// Empty for any host.
    pub(super) hostname: &'a str,
    pub(super) is_tls: bool,
    /// The kinds of routes that it admits.
    kinds: Vec<&'static str>,
    /// Caches, for each namespace, whether the listener's namespace selector matches that namespace.
    selected: RefCell<BTreeMap<String, bool>>,
    /// The reason why the listener is not accepted, if any.
    pub(super) rejection: Option<Problem>,
    /// A reference of the listener that cannot be resolved.
    unresolved: Option<Problem>,
    lacks_certificate: bool,
    /// The number of routes that are attached to it.
    pub(super) attached: usize,
    /// The listener as the proxy will use it.
    pub(super) model: Listener,
}

impl ListenerDraft<'_> {
    pub(super) fn is_valid(&self) -> bool {
        self.rejection.is_none() && !self.lacks_certificate
    }
}

impl Compiler<'_> {
    pub(super) fn listeners<'g>(&mut self, gateway: &'g Value) -> Vec<ListenerDraft<'g>> {
        let specs = tree::items(gateway, &["spec", "listeners"]);
        let mut drafts: Vec<ListenerDraft<'g>> = specs.iter().map(|spec| self.listener(gateway, spec)).collect();
        let supported = drafts.iter().filter(|draft| draft.rejection.is_none());
        let claims: Vec<_> = supported.map(|draft| (draft.port, draft.is_tls, draft.hostname)).collect();
        // `claims` includes each listener's own entry, so a host name conflicts only if it is claimed more than once.
        for draft in drafts.iter_mut().filter(|draft| draft.rejection.is_none()) {
            let port = draft.port;
            let same_host_count =
                claims.iter().filter(|&&(other_port, _, host)| other_port == port && host == draft.hostname).count();
            if claims.iter().any(|&(other_port, is_tls, _)| other_port == port && is_tls != draft.is_tls) {
                draft.rejection =
                    Some(problem("ProtocolConflict", format!("port {port} is used with and without TLS")));
            } else if same_host_count > 1 {
                draft.rejection = Some(problem(
                    "HostnameConflict",
                    format!("another listener on port {port} has the same host name"),
                ));
            }
        }
        drafts
    }

    fn listener<'g>(&mut self, gateway: &Value, spec: &'g Value) -> ListenerDraft<'g> {
        let protocol = tree::str_at(spec, &["protocol"]);
        let is_passthrough = spec["tls"]["mode"] == "Passthrough";
        let (mode, supported_kinds): (Mode, &[&'static str]) = match (protocol, is_passthrough) {
            ("HTTP", _) | ("HTTPS", false) => (Mode::Http, &["HTTPRoute", "GRPCRoute"]),
            ("TLS", true) => (Mode::Passthrough, &["TLSRoute"]),
            ("TLS", false) => (Mode::Terminate, &["TLSRoute"]),
            // A listener without supported kinds is rejected below, so its mode does not matter.
            _ => (Mode::Http, &[]),
        };
        let requested_kinds = tree::items(spec, &["allowedRoutes", "kinds"]);
        let is_requested = |kind: &&str| {
            requested_kinds.is_empty() || requested_kinds.iter().any(|entry| refers_to(entry, GROUP, kind))
        };
        let unsupported_kind =
            requested_kinds.iter().find(|entry| !supported_kinds.iter().any(|kind| refers_to(entry, GROUP, kind)));
        let unsupported_kind =
            unsupported_kind.map(|entry| format!("{protocol} takes no {}", tree::str_at(entry, &["kind"])));
        let mut draft = ListenerDraft {
            spec,
            port: port_number(&spec["port"]).unwrap_or_default(),
            hostname: tree::str_at(spec, &["hostname"]),
            is_tls: protocol != "HTTP",
            kinds: supported_kinds.iter().copied().filter(is_requested).collect(),
            selected: RefCell::default(),
            rejection: None,
            unresolved: unsupported_kind.map(|message| problem("InvalidRouteKinds", message)),
            lacks_certificate: false,
            attached: 0,
            model: Listener { mode, ..Listener::default() },
        };
        if supported_kinds.is_empty() {
            draft.rejection = Some(problem("UnsupportedProtocol", format!("{protocol} is not supported in this form")));
        } else if draft.port == 0 {
            draft.rejection = Some(problem("PortUnavailable", "the port must be between 1 and 65535"));
        } else if draft.is_tls && mode != Mode::Passthrough {
            // The empty name matches any host.
            let certificates = draft.model.certificates.entry("");
            for reference in tree::items(spec, &["tls", "certificateRefs"]) {
                match self.listener_certificate(gateway, reference) {
                    Ok(certificate) => certificates.push(certificate),
                    Err(problem) => draft.unresolved = Some(problem),
                }
            }
            if certificates.is_empty() {
                draft.lacks_certificate = true;
                draft.unresolved.get_or_insert(problem("InvalidCertificateRef", "tls.certificateRefs is empty"));
            }
        }
        draft
    }

    fn listener_certificate(&mut self, gateway: &Value, reference: &Value) -> Result<Arc<Certificate>, Problem> {
        let name = tree::str_at(reference, &["name"]);
        // The empty name is the core API group.
        if !refers_to(reference, "", "Secret") {
            return Err(problem("InvalidCertificateRef", format!("the certificate {name} is not a Secret")));
        }
        // A Secret in another namespace needs a ReferenceGrant.
        let namespace = self.permitted(gateway, "Secret", reference)?;
        self.certificate(namespace, name)
    }

    /// True if a listener's `allowedRoutes` admit a route.
    pub(super) fn admits(&self, gateway: &Value, listener: &ListenerDraft<'_>, route: &Value) -> bool {
        let namespaces = &listener.spec["allowedRoutes"]["namespaces"];
        let is_selected = || {
            let namespace = self.cluster.get("Namespace", "", meta::namespace(route));
            let selector = namespaces.get("selector").and_then(|selector| LabelSelector::from_object(selector).ok());
            namespace.zip(selector).is_some_and(|(namespace, selector)| selector.matches(meta::labels(&namespace)))
        };
        if !listener.kinds.contains(&meta::kind(route)) {
            return false;
        }
        match namespaces["from"].as_str().unwrap_or("Same") {
            "All" => true,
            "Same" => meta::namespace(gateway) == meta::namespace(route),
            "Selector" => {
                *listener.selected.borrow_mut().entry(meta::namespace(route).to_owned()).or_insert_with(is_selected)
            }
            _ => false,
        }
    }

    /// Builds a listener's status. `gateway_problem` is the reason why the whole Gateway is not programmed, if any.
    pub(super) fn listener_status(
        &self,
        gateway: &Value,
        listener: &ListenerDraft<'_>,
        gateway_problem: Option<&Problem>,
    ) -> Value {
        let name = &listener.spec["name"];
        let old = tree::items(gateway, &["status", "listeners"]).iter().find(|old| old["name"] == *name);
        let unprogrammed = if listener.is_valid() {
            gateway_problem.map(|cause| problem("Pending", cause.message.as_str()))
        } else {
            let cause = listener.rejection.as_ref().or(listener.unresolved.as_ref());
            cause.map(|cause| problem("Invalid", cause.message.as_str()))
        };
        let conflicted = match &listener.rejection {
            Some(rejection) if rejection.reason.ends_with("Conflict") => {
                condition("Conflicted", true, rejection.reason, &rejection.message)
            }
            _ => condition("Conflicted", false, "NoConflicts", ""),
        };
        let conditions = vec![
            condition_unless("Accepted", listener.rejection.as_ref()),
            condition_unless("Programmed", unprogrammed.as_ref()),
            condition_unless("ResolvedRefs", listener.unresolved.as_ref()),
            conflicted,
        ];
        let kinds: Vec<Value> = listener.kinds.iter().map(|kind| json!({"group": GROUP, "kind": kind})).collect();
        let conditions = self.complete_conditions(gateway, old, conditions);
        json!({"name": name, "supportedKinds": kinds, "attachedRoutes": listener.attached, "conditions": conditions})
    }
}
