//! `kubectl top`, custom metrics and autoscalers, on a web server under real load. [`long`] has the rest.

mod load;
pub mod long;
mod top;
mod web;

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::context::Context;
use crate::scenarios::config::apply::contains;
use web::Web;

const NAMESPACE: &str = "autoscaling";
const NEIGHBOUR: &str = "autoscaling-neighbour";

pub fn run(context: &Context) -> Result<()> {
    for namespace in [NAMESPACE, NEIGHBOUR] {
        context.kubectl(&format!("create namespace {namespace}"))?;
    }
    let web = Web::start(context, "web")?;
    let load = (web.hold()?, web.burn()?);
    // The node's numbers are those of this host, which other tests make unsteady.
    let is_steady = |name: &str| !name.starts_with(&context.node().name);
    context.eventually("kubectl top that agrees with the cgroups", || top::compare(&web)?.check(is_steady))?;
    web.autoscale(&web::by_cpu())?;
    context.eventually("a second replica", || web.expect_replicas(2))?;
    context.eventually("a metric of the pod's own page", || {
        let list: Value = serde_json::from_str(&context.kubectl(&format!("get --raw {}", held_bytes(NAMESPACE)))?)?;
        let value = |item: &Value| apimachinery::quantity::Quantity::parse(item["value"].as_str()?).ok();
        let values = list["items"].as_array().into_iter().flatten().filter_map(value);
        ensure!(values.map(|value| value.milli()).sum::<i128>() == (i128::from(web::HELD_MIB) << 20) * 1000, "{list}");
        Ok(())
    })?;
    tenants(context)?;
    drop(load);
    context.kubectl(&format!("delete namespace {NAMESPACE} {NEIGHBOUR} --timeout=5m")).map(drop)
}

fn held_bytes(namespace: &str) -> String {
    format!("/apis/custom.metrics.k8s.io/v1beta2/namespaces/{namespace}/pods/*/held_bytes")
}

/// The role `view` opens the metrics of its namespace, and of no other.
fn tenants(context: &Context) -> Result<()> {
    const SERIES: &str = "/apis/telemetry.corten.dev/v1";
    for (user, namespace) in [("owner", NAMESPACE), ("neighbour", NEIGHBOUR)] {
        context.kubectl(&format!("create rolebinding view --clusterrole=view --user={user} -n {namespace}"))?;
    }
    let read = |user: &str, path: &str| format!("get --as={user} --raw {path}");
    for path in [
        format!("{SERIES}/namespaces/{NAMESPACE}/series?name=held_bytes"),
        format!("/apis/metrics.k8s.io/v1beta1/namespaces/{NAMESPACE}/pods"),
        held_bytes(NAMESPACE),
    ] {
        context.eventually(&path, || contains(&context.kubectl(&read("owner", &path))?, "web-"))?;
        contains(&context.kubectl_fails(&read("neighbour", &path))?, "Forbidden")?;
    }
    contains(&context.kubectl_fails(&read("neighbour", &format!("{SERIES}/series?name=held_bytes")))?, "Forbidden")?;
    let own = format!("{SERIES}/namespaces/{NEIGHBOUR}/series?name=held_bytes");
    context.eventually("the neighbour's own series", || context.kubectl(&read("neighbour", &own)).map(drop))?;
    for path in [format!("{own}&label=namespace={NAMESPACE}"), format!("{own}&sumBy=pod"), own] {
        // A refusal is as good as an empty list.
        let seen = context.kubectl(&read("neighbour", &path)).unwrap_or_default();
        ensure!(!seen.contains("points"), "{path} shows {seen}");
    }
    Ok(())
}
