//! ComponentStatus: probes the local control plane components on every request. Deprecated since v1.19 but still widely
//! used.

use super::Target;
use super::encode::{self, ListMeta};
use super::list::ListOptions;
use crate::config::Config;
use crate::context::Call;
use crate::proxy::backend::{Backends, Endpoint, Scheme};
use crate::storage::{Store, Stored, codec};
use crate::transport::body::Response;
use api_resources::errors::ApiError;
use api_resources::resource::Resource;
use futures_util::future::join_all;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

/// Timeout per component, as upstream.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Component {
    /// Name and /healthz port of a local process.
    Process(&'static str, u16),
    /// A store member, by index in `--etcd-servers`.
    Member(usize),
}

#[derive(Debug)]
enum Health {
    Healthy(String),
    Unhealthy(String, String),
    /// The component was unreachable.
    Unknown(String),
}

impl Component {
    fn all(config: &Config) -> Vec<Self> {
        let members = (0..config.etcd_servers.len()).map(Component::Member);
        [Component::Process("controller-manager", 10257), Component::Process("scheduler", 10259)]
            .into_iter()
            .chain(members)
            .collect()
    }

    fn name(&self) -> String {
        match self {
            Component::Process(name, _) => (*name).to_string(),
            Component::Member(index) => format!("etcd-{index}"),
        }
    }

    async fn health(&self, call: &Call) -> Health {
        let probe = async {
            match self {
                Component::Process(_, port) => process(&call.state.backends, *port).await,
                Component::Member(index) => member(&call.state.config, *index).await,
            }
        };
        match tokio::time::timeout(PROBE_TIMEOUT, probe).await {
            Ok(health) => health,
            Err(_) => Health::Unknown("context deadline exceeded".into()),
        }
    }
}

async fn process(backends: &Backends, port: u16) -> Health {
    let address = IpAddr::V4(Ipv4Addr::LOCALHOST);
    let probe = async {
        let mut connection = backends.connect(&Endpoint { scheme: Scheme::Https, address, port }).await?;
        let response = connection.get("/healthz").await.map_err(|e| e.to_string())?;
        let status = response.status();
        let body = response.into_body().collect().await.map_err(|e| e.to_string())?.to_bytes();
        Ok::<_, String>((status, String::from_utf8_lossy(&body).into_owned()))
    };
    match probe.await {
        Ok((status, text)) if status.is_success() => Health::Healthy(text),
        Ok((status, text)) => {
            let reason = format!("unhealthy http status code: {} ({text})", status.as_u16());
            Health::Unhealthy(text, reason)
        }
        Err(reason) => Health::Unknown(format!("Get \"https://{address}:{port}/healthz\": {reason}")),
    }
}

/// Probes one member over a dedicated connection; the shared one may go to any member.
async fn member(config: &Config, index: usize) -> Health {
    let servers = config.etcd_servers.get(index).cloned().into_iter().collect();
    let alone = Config { etcd_servers: servers, ..config.clone() };
    let probe = async { Store::connect(&alone)?.revision().await.map_err(|e| e.to_string()) };
    match probe.await {
        Ok(_) => Health::Healthy("ok".into()),
        Err(reason) => Health::Unhealthy(String::new(), reason),
    }
}

fn status(res: &Resource, name: &str, health: Health) -> Stored {
    let (status, message, error) = match health {
        Health::Healthy(message) => ("True", message, String::new()),
        Health::Unhealthy(message, error) => ("False", message, error),
        Health::Unknown(error) => ("Unknown", String::new(), error),
    };
    let mut condition = json!({"type": "Healthy", "status": status});
    for (field, text) in [("message", message), ("error", error)] {
        if !text.is_empty() {
            condition[field] = Value::String(text);
        }
    }
    let object = json!({
        "kind": res.kind(), "apiVersion": res.api_version(), "metadata": {"name": name}, "conditions": [condition],
    });
    codec::encode(res, object, 0)
}

pub async fn get(call: &Call, target: &Target) -> Result<Response, ApiError> {
    call.accepted()?;
    let res = &target.res;
    let found = Component::all(&call.state.config).into_iter().find(|c| c.name() == target.name);
    let component = found.ok_or_else(|| ApiError::not_found(res.group(), res.plural(), &target.name))?;
    encode::one(call, res, 200, &status(res, &target.name, component.health(call).await))
}

/// Probes all components concurrently.
pub async fn list(call: &Call, target: &Target) -> Result<Response, ApiError> {
    call.accepted()?;
    let res = &target.res;
    let selection = ListOptions::parse_selection(res, &call.query)?;
    let all = Component::all(&call.state.config);
    let probe = all.iter().map(|c| async { Arc::new(status(res, &c.name(), c.health(call).await)) });
    let items = join_all(probe).await.into_iter().filter(|item| selection.matches(item)).collect();
    super::encode_list::respond(call, res, items, ListMeta::default()).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::lookup;

    #[test]
    fn health_becomes_a_condition() {
        let res = lookup("", "v1", "componentstatuses").expect("a built-in resource");
        let unreachable = Health::Unknown("connection refused".into());
        let table = [
            (Health::Healthy("ok".into()), json!({"type": "Healthy", "status": "True", "message": "ok"})),
            (
                Health::Unhealthy(String::new(), "timed out".into()),
                json!({"type": "Healthy", "status": "False", "error": "timed out"}),
            ),
            (unreachable, json!({"type": "Healthy", "status": "Unknown", "error": "connection refused"})),
        ];
        for (health, want) in table {
            let object = status(res, "scheduler", health).object();
            assert_eq!((&object["metadata"], &object["conditions"][0]), (&json!({"name": "scheduler"}), &want));
        }
    }
}
