//! `cortenctl check-ingress` helps with a migration from ingress-nginx. It reads manifests, and reports where Corten's
//! gateway would treat their Ingresses differently: an annotation that is ignored, or a path that is closed because it
//! cannot be served safely. It uses the gateway's own code, and needs no cluster.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use apimachinery::{meta, tree, yaml};
use gateway_class::Owners;
use gateway_class::budget::{self, Budgets, Meter};
use ingress_annotations::{Effect, Finding, HOST_CLAIMED, NGINX_CLASS, Patterns, Plan};
use serde_json::Value;

use crate::output::{self, Output, Rows};

/// The names of ingress-nginx's ConfigMaps. They are matched as suffixes, because the Helm chart prefixes them with the
/// name of the release.
const CONFIG_MAPS: [&str; 6] = [
    "ingress-nginx-controller",
    "ingress-nginx-tcp",
    "ingress-nginx-udp",
    "nginx-configuration",
    "tcp-services",
    "udp-services",
];

/// The keys of those ConfigMaps that restrict access. The gateway ignores these keys, so a migration would expose the
/// services that they protect. The command therefore fails if any of them is set.
const RESTRICTIONS: [&str; 7] = [
    "allowlist-source-range",
    "whitelist-source-range",
    "denylist-source-range",
    "block-cidrs",
    "block-referers",
    "block-user-agents",
    "global-auth-url",
];
/// The [`Finding::reason`] that is reported for a key in [`RESTRICTIONS`].
const LOST_RESTRICTION: &str = "LostRestriction";
/// The route kinds of Traefik, Contour and NGINX's own controller, which the gateway does not read.
const FOREIGN_ROUTES: [&str; 6] =
    ["IngressRoute", "IngressRouteTCP", "IngressRouteUDP", "HTTPProxy", "VirtualServer", "TransportServer"];

#[derive(Debug, clap::Args)]
pub(crate) struct CheckIngress {
    /// YAML or JSON files, directories to search for such files, or - for standard input
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Assume that cluster.gateway.hostOwnership is off, so that any namespace can use any host
    #[arg(long)]
    no_host_ownership: bool,
    #[command(flatten)]
    output: Output,
}

#[derive(Default)]
struct Manifests {
    /// Each object with the name of its file.
    objects: Vec<(String, Value)>,
    /// The errors of the documents that are not valid YAML, such as Helm's templates.
    unreadable: Vec<String>,
}

pub(crate) fn run(args: &CheckIngress) -> anyhow::Result<()> {
    let mut manifests = Manifests::default();
    for path in &args.paths {
        manifests.read(path).with_context(|| path.display().to_string())?;
    }
    // Sort by age, because the oldest Ingress wins a conflict.
    manifests
        .objects
        .sort_by_cached_key(|(_, object)| (meta::creation_timestamp(object).to_owned(), meta::key(object)));
    let findings = manifests.findings(!args.no_host_ownership);
    let row = |((file, object), finding): &(&(String, Value), Finding)| {
        let name = format!("{}/{}", meta::kind(object), meta::key(object));
        vec![file.clone(), name, format!("{:?}", finding.effect).to_lowercase(), output::printable(&finding.message)]
    };
    if !findings.is_empty() || !args.output.is_table() {
        let rows: Rows = findings.iter().map(row).collect();
        output::print(args.output, &["FILE", "OBJECT", "EFFECT", "DIFFERENCE"], &rows)?;
    }
    let count = manifests.of_kind("Ingress").count();
    if args.output.is_table() {
        output::text(&format!("Ingresses checked: {count}; differences: {}\n", findings.len()))?;
    }
    ensure!(manifests.unreadable.is_empty(), "not checked: {}", manifests.unreadable.join("; "));
    ensure!(count > 0, "the manifests contain no Ingress");
    ensure!(findings.iter().all(|(_, finding)| finding.effect != Effect::Closed), "some paths would be closed");
    ensure!(
        findings.iter().all(|(_, finding)| finding.reason != LOST_RESTRICTION),
        "a global restriction would be lost"
    );
    // This finding means that an Ingress uses a host that belongs to another namespace, which has not shared it.
    ensure!(findings.iter().all(|(_, finding)| finding.reason != HOST_CLAIMED), "some hosts must be shared first");
    Ok(())
}

impl Manifests {
    /// Reads a file, standard input for `-`, or all manifests below a directory.
    fn read(&mut self, path: &Path) -> anyhow::Result<()> {
        if path.is_dir() {
            for entry in std::fs::read_dir(path)? {
                let entry = entry?;
                let child = entry.path();
                let is_manifest = child
                    .extension()
                    .is_some_and(|extension| extension == "yaml" || extension == "yml" || extension == "json");
                let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
                if !is_hidden && (entry.file_type()?.is_dir() || is_manifest) {
                    self.read(&child).with_context(|| child.display().to_string())?;
                }
            }
            return Ok(());
        }
        let file = path.display().to_string();
        let text =
            if file == "-" { std::io::read_to_string(std::io::stdin())? } else { std::fs::read_to_string(path)? };
        for (lines_before, part) in machine_config::split_yaml(&text) {
            match yaml::document(part) {
                Ok(document) => self.add(&file, &document.tree),
                Err(error) => self.unreadable.push(format!("{file}, document at line {}: {error}", lines_before + 1)),
            }
        }
        Ok(())
    }

    fn add(&mut self, file: &str, object: &Value) {
        if meta::kind(object).ends_with("List") {
            for item in tree::items(object, &["items"]) {
                self.add(file, item);
            }
        } else {
            self.objects.push((file.to_owned(), object.clone()));
        }
    }

    fn of_kind(&self, kind: &'static str) -> impl Iterator<Item = &(String, Value)> {
        self.objects.iter().filter(move |(_, object)| meta::kind(object) == kind)
    }

    /// Returns each difference with the object that causes it. All Ingresses are treated as if the gateway served their
    /// classes, with `nginx` as the default class.
    fn findings(&self, host_ownership: bool) -> Vec<(&(String, Value), Finding)> {
        let objects = |kind| self.of_kind(kind).map(|(_, object)| object);
        // With host ownership, a host belongs to one namespace, and other namespaces can use it only if it is shared.
        let owners =
            if host_ownership { Owners::new(objects("Ingress"), objects("Namespace")) } else { Owners::default() };
        // The gateway limits the size of each namespace's routing configuration. That limit is the namespace's budget.
        let budgets = Budgets::new(objects("Namespace"));
        let mut meter = Meter::new(&budgets);
        // The same budgets limit the compilation of the regular expressions in paths. `renew` sets those limits.
        let mut patterns = Patterns::default();
        patterns.renew(&budgets);
        let classed =
            objects("Ingress").map(|object| (object, gateway_class::named_class(object).unwrap_or(NGINX_CLASS)));
        let plan = Plan::new(classed, &owners, &patterns);
        let mut all = Vec::new();
        for (manifest, planned) in self.of_kind("Ingress").zip(plan.ingresses) {
            let findings = planned.findings.into_iter().chain(self.other_differences(planned.object));
            all.extend(findings.map(|finding| (manifest, finding)));
            if !meter.charge(meta::namespace(planned.object), budget::weigh(planned.object)) {
                let message = budget::exceeded("Ingresses");
                all.push((manifest, Finding { effect: Effect::Closed, reason: budget::REASON, message }));
            }
        }
        for manifest @ (_, object) in self.of_kind("ConfigMap") {
            if !CONFIG_MAPS.iter().any(|name| meta::name(object).ends_with(name)) {
                continue;
            }
            let Some(data) = object["data"].as_object() else { continue };
            for key in data.keys() {
                let message = format!("{key} is a setting for all of ingress-nginx");
                let reason = if RESTRICTIONS.contains(&key.as_str()) { LOST_RESTRICTION } else { "IgnoredSetting" };
                all.push((manifest, Finding::ignored(reason, &message)));
            }
        }
        for manifest in FOREIGN_ROUTES.into_iter().flat_map(|kind| self.of_kind(kind)) {
            all.push((manifest, Finding::ignored("InvalidKind", "the gateway does not read this kind")));
        }
        all
    }

    /// Finds the differences that do not come from annotations or paths.
    fn other_differences(&self, ingress: &Value) -> Vec<Finding> {
        let paths =
            tree::items(ingress, &["spec", "rules"]).iter().flat_map(|rule| tree::items(rule, &["http", "paths"]));
        let backends = paths.map(|path| &path["backend"]).chain(ingress["spec"].get("defaultBackend"));
        let mut findings = Vec::new();
        for (_, service) in self.of_kind("Service").filter(|(_, service)| service["spec"]["type"] == "ExternalName") {
            let is_used = backends.clone().any(|backend| backend["service"]["name"] == meta::name(service));
            if is_used && meta::namespace(service) == meta::namespace(ingress) {
                let message = format!("Service {} is of type ExternalName, which is not supported", meta::key(service));
                findings.push(Finding::closed("InvalidKind", &message));
            }
        }
        // A class such as `nginx-internal` suggests a second installation of ingress-nginx, with its own IP address.
        // The gateway serves all classes on one IP address, and applies ingress-nginx's default settings, such as the
        // redirect to HTTPS, only to the class `nginx`.
        if let Some(class) = gateway_class::named_class(ingress)
            && class != NGINX_CLASS
            && class.contains(NGINX_CLASS)
        {
            let message =
                format!("IngressClass {class} lacks ingress-nginx's defaults, and shares its address with all others");
            findings.push(Finding { effect: Effect::Ignored, reason: "OtherClass", message });
        }
        findings
    }
}
