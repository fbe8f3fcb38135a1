//! `cortenctl check-upgrade` lists what in a cluster would break at the next minor version of Kubernetes. `cortenctl
//! upgrade` runs the same checks before it changes the minor version.
//!
//! The machines still run the older version and do not know the new rules. The checks therefore use the validation code
//! that is linked into this `cortenctl`, which must be built for the new version.

mod api;
mod findings;

use std::collections::BTreeSet;

use anyhow::ensure;
use api_resources::registry::Registry;
use apimachinery::{meta, tree};
use machine_api::v1::{GetConfigRequest, Mode, VersionRequest};
use release::Level;

use super::levels::Member;
use crate::machines::Machines;
use crate::output::one_line;
use crate::{Global, connect, progress};
use api::Api;
use findings::{Effect, Finding};

const API_PORT: u16 = 6443;
/// The resources whose objects are not checked. Events expire by themselves, and the contents of Secrets should not be
/// downloaded just for a check.
const UNCHECKED: [&str; 2] = ["events", "secrets"];

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Preflight {
    /// Address of an API server whose objects and requests are checked; can be repeated [default: port 6443 of each
    /// control plane node]
    #[arg(long, value_name = "HOST:PORT")]
    api_server: Vec<String>,
}

/// The Kubernetes versions, API servers and configuration findings of all machines in the cluster, regardless of `-n`.
pub(super) struct Survey {
    pub(super) members: Vec<Member>,
    api_servers: Vec<String>,
    findings: BTreeSet<Finding>,
}

pub(crate) async fn run(args: &Preflight, global: &Global) -> anyhow::Result<()> {
    ensure!(global.nodes.is_empty(), "this command takes all machines; leave out -n");
    Survey::take(global).await?.check(args, global).await
}

impl Survey {
    /// Asks every machine for its version and configuration. A machine that cannot be asked becomes a blocking finding.
    pub(super) async fn take(global: &Global) -> anyhow::Result<Self> {
        let cluster = global.without_nodes();
        let machines = Machines::find(&cluster).await?;
        // The survey is incomplete if discovery may have missed machines, or if some machines are asleep.
        let mut complete = machines.require_complete();
        if complete.is_ok()
            && let Ok(mut control_plane) = connect::control_plane(&cluster).await
        {
            complete = crate::sleeping_machines::require_none(&mut control_plane).await;
        }
        let ask = async |_: &str, mut client: connect::Client| {
            let version = client.version(VersionRequest {}).await?.into_inner();
            let config = client.get_config(GetConfigRequest {}).await?.into_inner().stored;
            let now: Level = version.kubernetes.parse()?;
            let is_control_plane = version.mode() == Mode::ControlPlane;
            // `next` is the machine's minor version after the upgrade. No upgrade is planned yet, so it equals `now`.
            anyhow::Ok((Member { name: version.hostname, is_control_plane, now, next: now }, config))
        };
        let addresses = machines.addresses();
        let (answers, all_answered) = machines.run_concurrently(ask).await.split();
        let failures = [complete, all_answered].into_iter().filter_map(Result::err);
        let findings = failures.map(|error| Effect::Blocks.of("machines", not_checked(&error))).collect();
        let mut survey = Self { members: Vec::new(), api_servers: Vec::new(), findings };
        for (name, (member, config)) in answers {
            survey.findings.extend(findings::of_config(&member.name, &config));
            if member.is_control_plane {
                let (host, _) = machine_client::split(addresses.get(&name).unwrap_or(&name))?;
                let host = if host.contains(':') { format!("[{host}]") } else { host };
                survey.api_servers.push(format!("{host}:{API_PORT}"));
            }
            survey.members.push(member);
        }
        Ok(survey)
    }

    /// Prints the findings, and fails if one of them blocks.
    pub(super) async fn check(self, args: &Preflight, global: &Global) -> anyhow::Result<()> {
        let mut found = self.findings;
        let addresses = if args.api_server.is_empty() { &self.api_servers } else { &args.api_server };
        if let Err(error) = check_api(addresses, global, &mut found).await {
            let text = format!("{}; --api-server names another address", not_checked(&error));
            found.insert(Effect::Blocks.of("objects", text));
        }
        for Finding { effect, subject, text } in &found {
            let effect = if *effect == Effect::Blocks { "blocks" } else { "warning" };
            progress::println(&format!("{effect}: {subject}: {}", text.lines().next().unwrap_or_default()));
        }
        let blocking = found.iter().filter(|finding| finding.effect == Effect::Blocks).count();
        let version = Level::OWN;
        progress::println(&format!("Kubernetes {version}: blocking: {blocking}; warnings: {}", found.len() - blocking));
        ensure!(
            blocking == 0,
            "the cluster is not ready for Kubernetes {version}: correct the blocking findings, or upgrade with \
             --ignore-findings"
        );
        Ok(())
    }
}

fn not_checked(error: &anyhow::Error) -> String {
    format!("not checked: {}", one_line(error))
}

/// Checks the objects through the first API server that answers. The request metrics are read from every server, since
/// each server counts only the requests that it has handled.
async fn check_api(addresses: &[String], global: &Global, found: &mut BTreeSet<Finding>) -> anyhow::Result<()> {
    let machine = connect::control_plane(&global.without_nodes()).await?;
    let tls = api::credentials(machine).await?;
    let mut answers = Vec::new();
    let mut failure = anyhow::anyhow!("no control plane answers");
    for address in addresses {
        let api = Api { address: address.clone(), tls: tls.clone() };
        // Read the metrics first, or they would count this command's own requests for removed APIs.
        match api.get("/metrics").await {
            Ok(metrics) => answers.push((api, metrics)),
            Err(error) => {
                found.insert(Effect::Warns.of("requests", not_checked(&error)));
                failure = error;
            }
        }
    }
    let (first_api, _) = answers.first().ok_or(failure)?;
    let removed = check_objects(first_api, found).await?;
    for (api, metrics) in &answers {
        found.extend(findings::of_requests(&api.address, &String::from_utf8_lossy(metrics), &removed));
    }
    Ok(())
}

/// Checks the objects of the built-in groups. Returns the API version and plural of each resource that the server
/// serves but that the new Kubernetes version has removed.
async fn check_objects(api: &Api, found: &mut BTreeSet<Finding>) -> anyhow::Result<Vec<(String, String)>> {
    // The registry lists the resources of the new Kubernetes version, including all beta resources.
    let registry = Registry::with_beta(|_| true);
    let is_builtin = |group: &str| registry.resources().iter().any(|resource| resource.group() == group);
    let groups = api.json("/apis").await?;
    let groups = tree::items(&groups, &["groups"]).iter().filter(|group| is_builtin(tree::str_at(group, &["name"])));
    // The core group is not listed under `/apis`.
    let mut api_versions = vec!["v1"];
    for group in groups {
        let versions = tree::items(group, &["versions"]);
        api_versions.extend(versions.iter().map(|version| tree::str_at(version, &["groupVersion"])));
    }
    let mut removed = Vec::new();
    let mut listed = BTreeSet::new();
    for api_version in api_versions {
        let (group, version) = meta::group_version(api_version);
        let root = format!("/{}/{api_version}", if group.is_empty() { "api" } else { "apis" });
        let discovery = api.json(&root).await?;
        let can_list = |entry: &&serde_json::Value| tree::items(entry, &["verbs"]).iter().any(|verb| verb == "list");
        for entry in tree::items(&discovery, &["resources"]).iter().filter(can_list) {
            let plural = tree::str_at(entry, &["name"]);
            let path = format!("{root}/{plural}");
            let Some(resource) = registry.lookup(group, version, plural) else {
                removed.push((api_version.to_owned(), plural.to_owned()));
                // If the resource remains in another API version, its objects are checked through that version.
                if !registry.is_builtin(group, plural) {
                    let report_removed = |object: &_| {
                        let subject = format!("{} {}", tree::str_at(entry, &["kind"]), meta::key(object));
                        found.insert(Effect::Blocks.of(&subject, "its kind is no longer served".to_owned()));
                    };
                    api.for_each_object(&path, report_removed).await?;
                }
                continue;
            };
            // List each resource only once, in the preferred version, which discovery names first.
            if !resource.is_virtual() && !UNCHECKED.contains(&plural) && listed.insert(resource.group_resource()) {
                api.for_each_object(&path, |object| found.extend(findings::of_object(resource, object))).await?;
            }
        }
    }
    Ok(removed)
}
