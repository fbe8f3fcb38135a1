//! Chooses the nodes that a request concerns, asks them in parallel, and tells the client which are left out.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_resources::errors::ApiError;
use api_resources::resource::Resource;
use apimachinery::meta;
use futures_util::{StreamExt, stream};
use serde_json::Value;
use tokio::sync::OwnedSemaphorePermit;

use crate::context::Call;
use crate::proxy::backend::Endpoint;
use crate::proxy::location;
use crate::proxy::machine::Machine;
use crate::proxy::telemetry::{Client, Failure, Node};
use crate::state::State;
use crate::storage::Stored;

const PARALLEL: usize = 64;
const WARNINGS: usize = 10;

/// Whether to ask a node that is not ready. Its `telemetry` may still work, and tell an administrator what is wrong.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum NotReady {
    Skip,
    Ask,
}

/// Something of each node, by name, and why the others have nothing.
pub struct ByNode<T> {
    pub found: BTreeMap<String, T>,
    pub left_out: BTreeMap<String, Failure>,
}

pub fn client(state: &State) -> Client<'_> {
    Client { backends: &state.backends, memory: &state.telemetry }
}

/// Takes one of the seats of the request's namespace, or else of its user. Each `kind` of request has its own.
pub fn seat(call: &Call, kind: &str) -> Result<OwnedSemaphorePermit, ApiError> {
    let tenant = match call.attributes().namespace.as_str() {
        "" => format!("{kind} of the user {:?}", call.user.name),
        namespace => format!("{kind} in the namespace {namespace:?}"),
    };
    let refusal = ApiError::too_many_requests(format!("too many simultaneous requests for {tenant}"), 1);
    call.state.telemetry.seat(tenant).ok_or(refusal)
}

/// Lists objects from the watch cache: those of a namespace, or all if it is empty.
pub async fn cached(state: &State, res: &Resource, namespace: &str) -> Vec<Arc<Stored>> {
    let cache = state.storage.cache(res);
    cache.synced().await;
    cache.snapshot(&if namespace.is_empty() { String::new() } else { format!("{namespace}/") }).0
}

/// Returns the names of all nodes.
pub async fn all(state: &State) -> Result<Vec<String>, ApiError> {
    Ok(cached(state, state.storage.require("", "nodes")?, "").await.iter().map(|node| node.name.clone()).collect())
}

/// Finds the ports of nodes.
pub async fn locate(state: &State, names: Vec<String>, not_ready: NotReady) -> ByNode<Node> {
    state.telemetry.sweep();
    let machine = Machine::current(&state.config.service_cluster_ip_range).await;
    let nodes = state.resource("", "v1", "nodes");
    let mut located = ByNode { found: BTreeMap::new(), left_out: BTreeMap::new() };
    for name in names {
        let stored = nodes.and_then(|nodes| state.storage.cached_get(nodes, "", &name));
        let node = stored.ok_or(Failure::Unknown).and_then(|stored| port_of(&stored.object(), &machine, not_ready));
        located.add(name, node);
    }
    located
}

fn port_of(node: &Value, machine: &Machine, not_ready: NotReady) -> Result<Node, Failure> {
    if not_ready == NotReady::Skip && !meta::is_condition_true(node, "Ready") {
        return Err(Failure::NotReady);
    }
    let kubelet = location::kubelet(node, machine).map_err(|error| Failure::Unreachable(error.to_string()))?;
    Ok(Node { name: meta::name(node).into(), endpoint: Endpoint { port: telemetry_api::PORT, ..kubelet } })
}

impl ByNode<Node> {
    /// Asks each node, and warns of those that are left out.
    pub async fn ask<T, F>(self, call: &Call, ask: impl Fn(Node) -> F) -> ByNode<T>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let mut answers = ByNode { found: BTreeMap::new(), left_out: self.left_out };
        let mut asking = Vec::new();
        for (name, node) in self.found {
            let answer = Box::pin(ask(node));
            asking.push(async move { (name, answer.await) });
        }
        let mut asking = stream::iter(asking).buffer_unordered(PARALLEL);
        while let Some((name, answer)) = asking.next().await {
            answers.add(name, answer);
        }
        call.warnings.lock().extend(answers.warnings());
        answers
    }
}

impl<T> ByNode<T> {
    fn add(&mut self, name: String, outcome: Result<T, Failure>) {
        match outcome {
            Ok(value) => drop(self.found.insert(name, value)),
            Err(failure) => drop(self.left_out.insert(name, failure)),
        }
    }

    fn warnings(&self) -> Vec<String> {
        let mut warnings: Vec<_> = self.left_out.iter().take(WARNINGS).map(|(node, why)| left_out(node, why)).collect();
        let more = self.left_out.len() - warnings.len();
        warnings.extend((more > 0).then(|| format!("{more} more nodes are left out")));
        warnings
    }

    /// Fails if nodes have refused the question and none has answered it. One node alone cannot spoil a request.
    pub fn check_refusal(&self) -> Result<(), ApiError> {
        match self.left_out.values().find(|why| matches!(why, Failure::Refused(_))) {
            Some(why) if self.found.is_empty() => Err(ApiError::bad_request(why.to_string())),
            _ => Ok(()),
        }
    }

    /// Tells programs which nodes are left out, as the warnings tell people.
    pub fn reasons(&self) -> BTreeMap<&str, String> {
        self.left_out.iter().map(|(node, why)| (node.as_str(), why.to_string())).collect()
    }
}

pub fn left_out(node: &str, why: &Failure) -> String {
    format!("node {node} is left out: {why}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_ready_nodes_at_allowed_addresses_are_asked() {
        let forbidden = || Err(Failure::Unreachable("address not allowed".into()));
        for (ready, address, not_ready, want) in [
            ("True", "192.0.2.9", NotReady::Skip, Ok(telemetry_api::PORT)),
            ("Unknown", "192.0.2.9", NotReady::Skip, Err(Failure::NotReady)),
            ("Unknown", "192.0.2.9", NotReady::Ask, Ok(telemetry_api::PORT)),
            ("True", "127.0.0.1", NotReady::Ask, forbidden()),
        ] {
            let node = json!({"metadata": {"name": "n"}, "status": {"conditions": [{"type": "Ready", "status": ready}],
                "addresses": [{"type": "InternalIP", "address": address}]}});
            assert_eq!(port_of(&node, &Machine::default(), not_ready).map(|node| node.endpoint.port), want);
        }
    }

    #[test]
    fn a_refusal_counts_only_if_no_node_answers() {
        let left_out = (0..12).map(|number| (format!("n{number}"), Failure::Refused("no".into()))).collect();
        let mut answers = ByNode { found: BTreeMap::new(), left_out };
        assert_eq!(answers.check_refusal(), Err(ApiError::bad_request("no")));
        answers.add("good".into(), Ok(()));
        assert_eq!(answers.check_refusal(), Ok(()));
        assert_eq!(answers.warnings()[9..], ["node n7 is left out: no", "2 more nodes are left out"]);
    }
}
