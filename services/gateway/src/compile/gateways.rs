//! Compiles the GatewayClasses that name our controller, and their Gateways.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use apimachinery::{meta, tree};
use serde_json::{Value, json};

use super::listeners::ListenerDraft;
use super::routes::Parents;
use super::status::{condition, condition_unless};
use super::{Compiler, NO_ADDRESS, Problem, budget, problem};
use crate::cluster::{CONTROLLER, key, oldest_first};
use crate::frontend::{self, Frontend};
use crate::model::{Port, Route};

/// The supported features, named as in Gateway API's conformance suite. The API requires alphabetical order.
const FEATURES: &str = "GRPCRoute Gateway GatewayHTTPListenerIsolation GatewayPort8080 GatewayStaticAddresses \
    HTTPRoute HTTPRoute303RedirectStatusCode HTTPRoute307RedirectStatusCode HTTPRoute308RedirectStatusCode \
    HTTPRouteBackendProtocolH2C HTTPRouteBackendProtocolWebSocket HTTPRouteBackendRequestHeaderModification \
    HTTPRouteBackendTimeout HTTPRouteHostRewrite HTTPRouteMethodMatching HTTPRouteParentRefPort HTTPRoutePathRedirect \
    HTTPRoutePathRewrite HTTPRoutePortRedirect HTTPRouteQueryParamMatching HTTPRouteRequestMirror \
    HTTPRouteRequestMultipleMirrors HTTPRouteRequestPercentageMirror HTTPRouteRequestTimeout \
    HTTPRouteResponseHeaderModification HTTPRouteSchemeRedirect ReferenceGrant TLSRoute TLSRouteModeMixed \
    TLSRouteModeTerminate";

impl Compiler<'_> {
    /// Compiles our GatewayClasses, their Gateways, and the routes that attach to those Gateways.
    pub(super) fn gateway_api(&mut self) {
        let classes = self.compile_classes();
        self.index_grants();
        let mut gateways = self.within_budget("Gateway");
        let class_of = |gateway: &Value| classes.get(tree::str_at(gateway, &["spec", "gatewayClassName"]));
        // Each Gateway has a LoadBalancer Service, its *frontend*. If the Gateway's class is missing, that Service
        // becomes *dormant*: it is left as it is, so that its address and source ranges survive until the class is
        // recreated.
        let lacks_class = |gateway: &&Arc<Value>| {
            self.cluster.get("GatewayClass", "", tree::str_at(gateway, &["spec", "gatewayClassName"])).is_none()
        };
        self.out.dormant = gateways.iter().filter(lacks_class).map(|gateway| frontend::name_for(gateway)).collect();
        // `classes` holds only our own classes, so this also drops the Gateways of other controllers.
        gateways.retain(|gateway| class_of(gateway).is_some());
        // Collect the Gateways with their listeners. Each route then attaches to the listeners that its `parentRefs`
        // name.
        let mut parents: Parents<'_> =
            gateways.iter().map(|gateway| (key(gateway), (&**gateway, self.listeners(gateway)))).collect();
        let routes = ["HTTPRoute", "GRPCRoute", "TLSRoute"].map(|kind| self.within_budget(kind));
        for route in oldest_first(routes.concat()) {
            self.route(&route, &mut parents);
        }
        for gateway in &gateways {
            if let Some((_, listeners)) = parents.remove(&key(gateway)) {
                // The rejection of the Gateway's class takes precedence over the Gateway's own problems.
                let class_rejection = class_of(gateway).cloned().flatten();
                let rejection = class_rejection.or_else(|| rejection_reason(gateway, &listeners));
                // A Gateway is also rejected if it exceeds the resource limits (the budget) of its namespace.
                let over_budget = budget::over_budget_problem(gateway);
                if let Some(problem) = &over_budget {
                    self.warn(gateway, problem.clone());
                }
                self.compile_gateway(gateway, listeners, over_budget.or(rejection).as_ref());
            }
        }
    }

    /// Returns our GatewayClasses by name, each with the reason why it is not accepted, if any.
    fn compile_classes(&mut self) -> BTreeMap<String, Option<Problem>> {
        let mut classes = BTreeMap::new();
        for class in self.cluster.list("GatewayClass", None) {
            if class["spec"]["controllerName"] == CONTROLLER {
                let parameters = class["spec"].get("parametersRef");
                let rejection =
                    parameters.map(|_| problem("InvalidParameters", "the GatewayClass takes no parameters"));
                let conditions = self.complete_conditions(
                    &class,
                    class.get("status"),
                    vec![condition_unless("Accepted", rejection.as_ref())],
                );
                let features: Vec<Value> = FEATURES.split(' ').map(|name| json!({"name": name})).collect();
                self.report(&class, json!({"conditions": conditions, "supportedFeatures": features}));
                classes.insert(meta::name(&class).to_owned(), rejection);
            }
        }
        classes
    }

    /// Records a Gateway's status and its frontend Service, and adds its ports to the routing table.
    fn compile_gateway(
        &mut self,
        gateway: &Arc<Value>,
        listeners: Vec<ListenerDraft<'_>>,
        rejection: Option<&Problem>,
    ) {
        let wanted = Frontend {
            name: frontend::name_for(gateway),
            gateway: Some(meta::key(gateway)),
            ports: listeners.iter().filter(|draft| draft.rejection.is_none()).map(|draft| draft.port).collect(),
            addresses: requested_addresses(gateway).map(str::to_owned).collect(),
            annotations: frontend::annotations(gateway),
            pool: gateway["spec"]["infrastructure"]["annotations"][frontend::POOL].as_str().map(str::to_owned),
        };
        // Look the Service up even for a rejected Gateway, since the lookup also subscribes to the Service's changes.
        let found = self.service(frontend::NAMESPACE, &wanted.name);
        let service = if rejection.is_none() { found } else { None };
        // The reason why the Gateway's `Programmed` condition is false, if it is.
        let not_programmed = match rejection {
            Some(rejection) => Some(problem("Invalid", rejection.message.as_str())),
            None => self.address_problem(&wanted, service.as_deref()),
        };
        // A Gateway with some invalid listeners is still accepted (`true`), but the reason points them out.
        let accepted = if rejection.is_none() && !listeners.iter().all(ListenerDraft::is_valid) {
            condition("Accepted", true, "ListenersNotValid", "some listeners are not valid")
        } else {
            condition_unless("Accepted", rejection)
        };
        let addresses = service.as_deref().map(frontend::addresses).unwrap_or_default();
        let conditions = vec![accepted, condition_unless("Programmed", not_programmed.as_ref())];
        let status = json!({
            "addresses": addresses.iter().map(|ip| json!({"type": "IPAddress", "value": ip})).collect::<Value>(),
            "conditions": self.complete_conditions(gateway, gateway.get("status"), conditions),
            "listeners": listeners
                .iter()
                .map(|draft| self.listener_status(gateway, draft, not_programmed.as_ref()))
                .collect::<Value>(),
        });
        self.report(gateway, status);
        let mut ports: BTreeMap<u16, Port> = BTreeMap::new();
        // A listener is added even if it lacks its certificate. If it were left out, its clients would reach a wildcard
        // listener instead.
        for mut draft in listeners.into_iter().filter(|draft| draft.rejection.is_none()) {
            let frontend = wanted.name.clone();
            let number = draft.port;
            let is_tls = draft.is_tls;
            let port = ports.entry(number).or_insert(Port { frontend, number, is_tls, ..Port::default() });
            for routes in draft.model.routes.values_mut() {
                Route::sort(routes);
            }
            *port.listeners.entry(draft.hostname) = draft.model;
        }
        // `open` adds a port to the routing table only if the Service forwards it, so a rejected Gateway adds none.
        for port in ports.into_values() {
            self.open(service.as_deref(), port);
        }
        if rejection.is_none() {
            self.out.frontends.push(wanted);
        } else {
            self.out.dormant.insert(wanted.name);
        }
    }

    /// Returns the reason for which clients cannot reach a Gateway yet.
    fn address_problem(&mut self, wanted: &Frontend, service: Option<&Value>) -> Option<Problem> {
        let name = format!("Service {}/{}", frontend::NAMESPACE, wanted.name);
        let service = match service {
            Some(service) if wanted.ports.iter().all(|port| frontend::node_port(service, *port).is_some()) => service,
            _ => return Some(problem("Pending", format!("waiting for the ports of {name}"))),
        };
        let assigned: Vec<_> = frontend::addresses(service).into_iter().map(str::parse::<IpAddr>).collect();
        if let Some(address) = wanted.addresses.iter().find(|address| !assigned.contains(&address.parse())) {
            return Some(problem("AddressNotUsable", format!("{name} did not get {address}; see its Events")));
        }
        if assigned.is_empty() {
            return Some(problem(NO_ADDRESS, format!("{name} has no address; see its Events")));
        }
        let is_served = wanted.ports.iter().all(|port| !self.endpoints(service, &format!("tcp-{port}")).is_empty());
        if is_served { None } else { Some(problem("Pending", "waiting for a Ready node on which the gateway runs")) }
    }
}

fn requested_addresses(gateway: &Value) -> impl Iterator<Item = &str> {
    let values = tree::items(gateway, &["spec", "addresses"]).iter().map(|entry| tree::str_at(entry, &["value"]));
    values.filter(|value| !value.is_empty())
}

/// Returns the reason for which a Gateway is not accepted.
fn rejection_reason(gateway: &Value, listeners: &[ListenerDraft<'_>]) -> Option<Problem> {
    let spec = &gateway["spec"];
    let is_ip = |entry: &Value| entry["type"].as_str().is_none_or(|kind| kind == "IPAddress");
    if !tree::items(spec, &["addresses"]).iter().all(is_ip) {
        Some(problem("UnsupportedAddress", "spec.addresses: only the type IPAddress is supported"))
    } else if let Some(text) = requested_addresses(gateway).find(|text| text.parse::<IpAddr>().is_err()) {
        Some(problem("Invalid", format!("spec.addresses: {text:?} is not an IP address")))
    } else if !spec["infrastructure"]["parametersRef"].is_null() {
        Some(problem("InvalidParameters", "spec.infrastructure.parametersRef: the gateway takes no parameters"))
    } else if !spec["tls"]["frontend"].is_null() {
        // This field requires client certificates. Ignoring it would let in clients that must be kept out.
        Some(problem("Invalid", "spec.tls.frontend: client certificates are not supported"))
    } else if listeners.iter().all(|listener| listener.rejection.is_some()) {
        Some(problem("ListenersNotValid", "no listener is accepted"))
    } else {
        None
    }
}
