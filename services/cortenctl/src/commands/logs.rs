//! `cortenctl logs` prints or follows the logs of system services and pods.
//!
//! The plain log of one service is read from each machine directly, which works without Kubernetes. Any other request
//! is a query to the cluster's telemetry service, which searches all machines and merges the lines by time.

use anyhow::{Context as _, ensure};
use jiff::Timestamp;
use machine_api::v1::{ClusterLogsRequest, LogsRequest, PodSelection, VersionRequest};
use telemetry_api::logs::{Line, Source};

use crate::connect::{self, Client};
use crate::machines::Machines;
use crate::{Global, output};

#[derive(Debug, clap::Args)]
pub(crate) struct Logs {
    /// Name of a system service, as shown by `services`. The logs of several services are merged
    #[arg(value_name = "SERVICE", required_unless_present = "pods", conflicts_with = "pods")]
    services: Vec<String>,
    /// Keep streaming new lines
    #[arg(short, long)]
    follow: bool,
    /// Number of most recent lines to show [default: all]
    #[arg(long, value_name = "LINES")]
    tail: Option<u32>,
    /// Merge the lines of all machines by time, which needs Kubernetes. Implied by --since, --until, --grep and the pod
    /// options
    #[arg(long)]
    merge: bool,
    /// Show only lines from this time on: a duration before now, such as 15m, or a time such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Show only lines up to this time, in the same format as --since
    #[arg(long, value_name = "TIME", value_parser = time, conflicts_with = "follow")]
    until: Option<Timestamp>,
    /// Show only lines that contain this text
    #[arg(long, value_name = "TEXT")]
    grep: Option<String>,
    #[command(flatten)]
    pods: Option<Pods>,
}

#[derive(Debug, clap::Args)]
#[group(id = "pods")]
#[command(next_help_heading = "Pod Options (for running and deleted pods)")]
struct Pods {
    /// Show the logs of the pods in this namespace
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    /// Show the logs of the pods in all namespaces. This is the default for the other pod options
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    all_namespaces: bool,
    /// Show the logs of the pods that match this label selector, such as app=web
    #[arg(short = 'l', long, value_name = "SELECTOR")]
    selector: Option<String>,
    /// Show the logs of the pods of this workload, such as deployment/web
    #[arg(long, value_name = "KIND/NAME", value_parser = workload)]
    workload: Option<String>,
    /// Show the logs of the pods with this name
    #[arg(long, value_name = "NAME")]
    pod: Option<String>,
    /// Show only the logs of the containers with this name
    #[arg(long, value_name = "NAME")]
    container: Option<String>,
}

fn time(text: &str) -> anyhow::Result<Timestamp> {
    match apimachinery::duration::parse(text) {
        Ok(ago) => Ok(Timestamp::now().checked_sub(ago)?),
        Err(_) => text.parse().ok().context("give a duration such as 15m, or a time such as 2026-01-31T12:00:00Z"),
    }
}

/// Parses `KIND/NAME`, and accepts kubectl's short and plural names for the kind.
fn workload(text: &str) -> anyhow::Result<String> {
    let (kind, name) = text.split_once('/').unwrap_or_default();
    ensure!(!kind.is_empty() && !name.is_empty(), "name the workload with its kind, as in deployment/web");
    let kind = kind.to_lowercase();
    // Drop an API group, as in `deployments.apps`.
    let kind = match kind.split('.').next().unwrap_or_default() {
        "deploy" | "deployments" => "deployment",
        "sts" | "statefulsets" => "statefulset",
        "ds" | "daemonsets" => "daemonset",
        "rs" | "replicasets" => "replicaset",
        "cj" | "cronjobs" => "cronjob",
        "jobs" => "job",
        other => other,
    };
    Ok(format!("{kind}/{name}"))
}

impl Logs {
    /// Returns the service's name if the request is for just one service's log file, which each machine can send
    /// without Kubernetes or telemetry.
    fn plain_service(&self) -> Option<&str> {
        let is_query = self.merge || self.since.is_some() || self.until.is_some() || self.grep.is_some();
        // A request to a machine cannot express `--tail 0`, because 0 means the whole file there.
        if is_query || self.tail == Some(0) {
            return None;
        }
        let [service] = &self.services[..] else { return None };
        // `kernel` and `*` (all services) have no log file of their own.
        if service == "kernel" || service == "*" {
            return None;
        }
        Some(service)
    }

    fn request(self, nodes: Vec<String>) -> ClusterLogsRequest {
        let text = |time: Option<Timestamp>| time.map(|time| time.to_string()).unwrap_or_default();
        ClusterLogsRequest {
            services: self.services,
            pods: self.pods.map(|pods| PodSelection {
                namespace: pods.namespace.unwrap_or_default(),
                name: pods.pod.unwrap_or_default(),
                container: pods.container.unwrap_or_default(),
                label_selector: pods.selector.unwrap_or_default(),
                workload: pods.workload.unwrap_or_default(),
            }),
            nodes,
            since: text(self.since),
            until: text(self.until),
            contains: self.grep.unwrap_or_default(),
            tail_lines: self.tail,
            follow: self.follow,
        }
    }
}

pub(crate) async fn run(args: Logs, global: &Global) -> anyhow::Result<()> {
    let Some(service) = args.plain_service() else { return merged(args, global).await };
    let machines = Machines::find(global).await?;
    let is_labelled = machines.are_several();
    let work = async |node: &str, mut client: Client| {
        let request =
            LogsRequest { service: service.to_owned(), follow: args.follow, tail_lines: args.tail.unwrap_or(0) };
        output::copy(client.logs(request).await?.into_inner(), is_labelled.then_some(node)).await
    };
    machines.stream(args.follow, work).await
}

/// Queries the telemetry service, and prints the merged lines.
async fn merged(args: Logs, global: &Global) -> anyhow::Result<()> {
    ensure!(args.since.zip(args.until).is_none_or(|(since, until)| since <= until), "--since is later than --until");
    let request = args.request(node_names(global).await?);
    let mut client = connect::control_plane(&global.without_nodes()).await?;
    let mut stream = client.cluster_logs(request).await?.into_inner();
    let mut partial = Vec::new();
    while let Some(message) = stream.message().await? {
        // Stop if the reader of the output has closed the pipe.
        if !output::send(render(&mut partial, &message.bytes)?.as_bytes())? {
            return Ok(());
        }
    }
    ensure!(partial.is_empty(), "the log ends in the middle of a line");
    Ok(())
}

/// Returns the names of the machines in `-n`.
async fn node_names(global: &Global) -> anyhow::Result<Vec<String>> {
    if global.nodes.is_empty() {
        return Ok(Vec::new());
    }
    let name = async |_: &str, mut client: Client| Ok(client.version(VersionRequest {}).await?.into_inner().hostname);
    let (names, outcome) = Machines::find(global).await?.run_concurrently(name).await.split();
    outcome?;
    Ok(names.into_iter().map(|(_, name)| name).collect())
}

/// Formats the lines that end in `chunk`, and keeps an incomplete last line in `partial`.
fn render(partial: &mut Vec<u8>, chunk: &[u8]) -> anyhow::Result<String> {
    partial.extend(chunk);
    let end = partial.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
    let mut out = String::new();
    for line in serde_json::Deserializer::from_slice(&partial[..end]).into_iter() {
        let Line { time, node, source, text } = line.context("the cluster has sent a malformed log line")?;
        let source = match source {
            Source::Container { namespace, pod, container } => format!("{namespace}/{pod}/{container}"),
            Source::Service { service } => service,
        };
        // Remove control characters, so that a pod can neither control the terminal nor forge another pod's line.
        let line = format!("{time:.3} {node} {source}: {text}").replace(|c: char| c.is_control() && c != '\t', " ");
        out.push_str(&line);
        out.push('\n');
    }
    partial.drain(..end);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn parse(words: &str) -> Option<Logs> {
        match crate::Cli::try_parse_from(["cortenctl", "logs"].into_iter().chain(words.split_whitespace())) {
            Ok(crate::Cli { command: crate::Command::Logs(args), .. }) => Some(*args),
            _ => None,
        }
    }

    #[test]
    fn one_service_without_a_search_needs_no_cluster() {
        for (words, is_plain) in [
            // `None` means that the arguments are rejected.
            ("kubelet --tail 5 -f", Some(true)),
            ("kubelet store", Some(false)),
            ("kubelet --tail 0", Some(false)),
            ("kernel", Some(false)),
            ("kubelet --merge", Some(false)),
            ("kubelet --since 1h", Some(false)),
            ("-A --until 2026-01-31T12:00:00Z", Some(false)),
            ("--namespace a -l b=c --container d", Some(false)),
            ("", None),
            ("--grep a", None),
            ("kubelet --pod a", None),
            ("-A --since yesterday", None),
            ("-A --until 1h -f", None),
            ("--workload web", None),
        ] {
            assert_eq!(parse(words).map(|args| args.plain_service().is_some()), is_plain, "{words}");
        }
        let pods = |words| parse(words).unwrap().request(Vec::new()).pods;
        assert_eq!((pods("-A"), pods("kubelet --merge")), (Some(PodSelection::default()), None));
        assert_eq!(pods("--workload deploy/web").unwrap().workload, "deployment/web");
    }

    #[test]
    fn lines_are_joined_across_chunks_and_cannot_control_the_terminal() {
        let start = r#"{"time":"2026-01-31T12:00:00.123456Z","node":"n1","#;
        let mut partial = Vec::new();
        let first = render(&mut partial, format!("{start}\"service\":\"a\",\"text\":\"b\"}}\n{start}").as_bytes());
        assert_eq!(first.unwrap(), "2026-01-31T12:00:00.123Z n1 a: b\n");
        let rest = concat!(r#""namespace":"a","pod":"b","container":"c","text":"d\r\u001b[e"}"#, "\n");
        assert_eq!(render(&mut partial, rest.as_bytes()).unwrap(), "2026-01-31T12:00:00.123Z n1 a/b/c: d  [e\n");
        assert!(partial.is_empty());
    }
}
