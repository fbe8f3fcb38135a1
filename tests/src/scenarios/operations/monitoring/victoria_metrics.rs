//! A control plane runs VictoriaMetrics from its layer. Both machines write to it, and Grafana's requests read it.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use qemu::{Node, Size, up};
use serde_json::{Value, json};

use super::client::Client;
use crate::context::Context;
use crate::scenarios::boot::layers::Site;
use crate::scenarios::config::apply::contains;

const NAME: &str = "victoria-metrics";
/// It hides the last 30 s, and a node looks for control planes twice a minute.
const LIMIT: Duration = Duration::from_secs(300);

/// Grafana's requests: the path below `api/v1/`, the form if it POSTs one, and a part of the answer.
const REQUESTS: &[(&str, Option<&str>, &str)] = &[
    ("query", Some("query=1%2B1&time=4"), r#"[4,"2"]"#),
    ("status/buildinfo", None, "version"),
    ("query", Some(r#"query=count(count(up{job="node-exporter"}) by (node))==2"#), r#","2"]"#),
    ("query_range", Some("query=rate(node_cpu_seconds_total[1m])&start=-5m&step=15"), r#""mode":"idle""#),
    ("series", Some("match[]=kube_node_info"), "kubelet_version"),
    ("labels", Some(""), "metrics_path"),
    ("label/job/values?match%5B%5D=up", None, "kube-state-metrics"),
    ("metadata", None, "success"),
];
/// The paths that stay closed to a reader, with their statuses.
const CLOSED: &[(&str, u16)] = &[
    ("api/v1/write", 403),
    ("api/v1/import/prometheus", 404),
    ("api/v1/admin/tsdb/delete_series?match%5B%5D=up", 404),
    ("api/v1/label/../../../snapshot/create/values", 404),
    ("snapshot/create", 404),
];

/// Runs on a separate cluster.
pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2evictoria", Size { control_planes: 1, workers: 1 }, |context| {
        let request = image::Request { board: context.artifacts.image.board.name.clone(), ..Default::default() };
        let recipe = image::workspace_root().join(format!("layers/{NAME}.toml"));
        let layer = std::fs::read(image::build_layer(&request, &recipe)?)?;
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        let site = Site::open(context)?;

        println!("  switching it on, first without its layer");
        contains(&switch(context, true)?, "needs the layer victoria-metrics")?;
        let layers = json!({"machine": {"layers": [{"name": NAME, "source": site.publish(NAME, &layer)?}]}});
        patch(context, context.node(), &layers)?;
        let logs = || {
            ["telemetry", NAME]
                .map(|name| context.cortenctl_on(context.node(), &["logs", name, "--tail", "20"]).unwrap_or_default())
        };
        as_grafana(context).with_context(|| logs().join("\n"))?;

        println!("  switching it off");
        ensure!(leftovers(context).len() == 3, "there are only {:?}", leftovers(context));
        switch(context, false)?;
        let removed = context.eventually("its files to go", || {
            ensure!(leftovers(context).is_empty(), "{:?}", leftovers(context));
            Ok(())
        });
        removed.map(drop)
    })
}

/// Returns what `cortenctl` says about each machine.
fn switch(context: &Context, enabled: bool) -> Result<String> {
    let setting = json!({"cluster": {"telemetry": {"victoriaMetrics": {"enabled": enabled}}}});
    context.cluster.nodes.iter().map(|node| patch(context, node, &setting)).collect()
}

fn patch(context: &Context, node: &Node, patch: &Value) -> Result<String> {
    context.cortenctl_on(node, &["patch", "--mode", "no-reboot", "--patch", &patch.to_string()])
}

/// Lists the database and the backlogs on the disks of the machines.
fn leftovers(context: &Context) -> Vec<std::path::PathBuf> {
    let disks = context.cluster.nodes.iter().map(|node| context.cluster.folder.join(format!("{}.var/lib", node.name)));
    let paths = disks.flat_map(|disk| [disk.join(NAME), disk.join("telemetry").join(NAME)]);
    paths.filter(|path| path.exists()).collect()
}

fn as_grafana(context: &Context) -> Result<()> {
    let url = |path: &str| format!("https://{}:10261/{NAME}/{path}", context.node().address);
    context.kubectl("create serviceaccount grafana")?;
    let grafana = Client::new(context, "default", "grafana")?;
    let has_status = |path: &str, form, want: u16| {
        let (status, body) = grafana.send(&url(path), form)?;
        ensure!(status == want, "{path}: {status} {body}");
        Ok(())
    };
    context.eventually("a refusal", || has_status("api/v1/labels", None, 403))?;
    context.kubectl(&format!("create clusterrole grafana --verb=get --non-resource-url=/{NAME}"))?;
    context.kubectl("create clusterrolebinding grafana --clusterrole=grafana --serviceaccount=default:grafana")?;
    for (path, form, part) in REQUESTS {
        context.within(LIMIT, &format!("{part} from {path}"), || {
            let answer = grafana.read(&url(&format!("api/v1/{path}")), *form)?;
            ensure!(serde_json::from_str::<Value>(&answer)?["status"] == "success", "{answer}");
            contains(&answer, part)
        })?;
    }
    CLOSED.iter().try_for_each(|(path, status)| has_status(path, Some(""), *status))
}
