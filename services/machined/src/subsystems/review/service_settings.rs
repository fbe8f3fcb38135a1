//! Checks the extra flags and configuration files that a proposed configuration gives to the services. A service that
//! rejects its settings would never start.
//!
//! Each affected service is run once with its new arguments and a flag that makes it exit after checking them.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use daemon::fs::WriteOptions;
use machine_config::{Config, Role};
use node_services::SERVICES;
use tonic::Status;

use super::CheckResult;
use crate::config::apply::Proposal;
use crate::host::files::{self, Entry};
use crate::identity::credentials::Node;
use crate::machine::Paths;
use crate::subsystems::services::args;

const CHECK_DEADLINE: Duration = Duration::from_secs(60);

const SCRATCH: &str = "/run/corten/check";
/// Makes a service exit once it has parsed the preceding flags.
const CHECK_FLAGS: &str = "--help";
/// Makes a service exit once it has also checked its flags against each other and read its configuration files.
const CHECK_FILES: &str = "--check-config";

/// A service to check.
#[derive(Clone, Copy)]
struct ServiceCheck {
    service: &'static str,
    /// The service's section of the machine configuration.
    section: &'static str,
    /// [`CHECK_FLAGS`] or [`CHECK_FILES`].
    check_flag: &'static str,
}

/// Lists the services for which the configuration has settings that only the service itself can validate.
fn service_checks(config: &Config) -> Vec<ServiceCheck> {
    let mut all = Vec::new();
    let mut add = |service, section, check_flag| all.push(ServiceCheck { service, section, check_flag });
    let kubelet = &config.machine.kubelet;
    if !kubelet.extra_args.is_empty() || !kubelet.extra_config.is_empty() {
        add("kubelet", "machine.kubelet", CHECK_FILES);
    }
    if config.cluster.proxy.as_ref().is_some_and(|proxy| !proxy.extra_args.is_empty() || proxy.config.is_some()) {
        add("kube-proxy", "cluster.proxy", CHECK_FILES);
    }
    if !config.machine.devices.extra_args.is_empty() {
        add("device-manager", "machine.devices", CHECK_FLAGS);
    }
    let Role::ControlPlane(role) = &config.role else { return all };
    let dashboard = config.cluster.dashboard.as_ref();
    if dashboard.is_some_and(|dashboard| dashboard.certificate.is_some() || dashboard.oidc.is_some()) {
        add("dashboard", "cluster.dashboard", CHECK_FILES);
    }
    if !role.store_args.is_empty() {
        add("store", "cluster.etcd", CHECK_FILES);
    }
    let server = &role.api_server;
    let documents = [&server.audit_policy, &server.authentication_config, &server.encryption_configuration];
    let has_files = !server.admission_control.is_empty() || documents.iter().any(|document| document.is_some());
    if !server.extra_args.is_empty() || has_files {
        add("kube-apiserver", "cluster.apiServer", CHECK_FILES);
    }
    if !role.controller_manager_args.is_empty() {
        add("kube-controller-manager", "cluster.controllerManager", CHECK_FILES);
    }
    if !role.scheduler.extra_args.is_empty() || role.scheduler.config.is_some() {
        add("kube-scheduler", "cluster.scheduler", CHECK_FILES);
    }
    all
}

fn render(config: &Config) -> Vec<Entry> {
    // A placeholder Node is used, since the machine may have no address yet.
    let ip = Ipv4Addr::LOCALHOST.into();
    let cgroup_v2 = true;
    args::files(config, &Node { hostname: "node".into(), ip, secondary_ip: None, addresses: vec![ip] }, cgroup_v2)
}

/// Returns the argument file of a service, followed by the files that the arguments refer to. The list is empty if the
/// service is switched off.
fn inputs(config: &Config, service: &str) -> Vec<Entry> {
    let all = render(config);
    let path = SERVICES.iter().find(|spec| spec.name == service).map(|spec| spec.args_file());
    let Some(arguments) = all.iter().find(|file| Some(&file.path) == path.as_ref()) else { return Vec::new() };
    let named = all.iter().filter(|file| arguments.content.contains(&file.path));
    std::iter::once(arguments).chain(named).cloned().collect()
}

/// Checks the services whose settings change.
pub(crate) async fn check(paths: &Paths, proposal: &Proposal) -> CheckResult {
    let new = &proposal.new.config;
    for service_check in service_checks(new) {
        let service = service_check.service;
        let new_inputs = inputs(new, service);
        if proposal.old.as_ref().is_none_or(|old| inputs(old, service) != new_inputs) {
            let scratch = paths.at(SCRATCH).join(format!("{:x}", rand::random::<u64>()));
            let outcome = run_check(paths, service_check, &new_inputs, &generated_credentials(new), &scratch).await;
            let _ = std::fs::remove_dir_all(scratch);
            outcome?;
        }
    }
    Ok(Vec::new())
}

/// Runs a service's check, with copies of its files in the directory `scratch`. `generated` lists the credential files
/// that machined will write, and which therefore need not exist yet.
async fn run_check(
    paths: &Paths,
    ServiceCheck { service, section, check_flag }: ServiceCheck,
    inputs: &[Entry],
    generated: &[String],
    scratch: &Path,
) -> Result<(), Status> {
    let [arguments, named @ ..] = inputs else { return Ok(()) };
    let mut arguments = arguments.content.clone();
    let prefix = scratch.display().to_string();
    let failed = |error: &dyn std::error::Error| Status::internal(format!("{service}: {error}"));
    for file in named {
        let copy = format!("{prefix}{}", file.path);
        files::replace(Path::new(&copy), file.content.as_bytes(), WriteOptions::PRIVATE)
            .map_err(|error| failed(&error))?;
        arguments = arguments.replace(&file.path, &copy);
    }
    let is_missing = |path: &str| !generated.iter().any(|known| known == path) && !paths.at(path).exists();
    if let Some((flag, path)) = credential_files(&arguments).find(|(_, path)| is_missing(path)) {
        let reason = format!("{flag}: the machine has no file {path}");
        return Err(Status::invalid_argument(format!("{section}: {service} would not start: {reason}")));
    }
    let mut command = Command::new(paths.at("/usr/bin").join(service));
    command.args(arguments.lines()).arg(check_flag).env("RUST_LOG", "off");
    let output = daemon::child::run(command, Vec::new(), CHECK_DEADLINE).await.map_err(|error| failed(&error))?;
    if output.status.success() {
        return Ok(());
    }
    let reason = in_terms_of_fields(&String::from_utf8_lossy(&output.stderr).replace(&prefix, ""), service);
    Err(Status::invalid_argument(format!("{section}: {service} would not start: {reason}")))
}

/// Lists the paths of the certificates and keys that machined makes for the services, which may not exist yet.
fn generated_credentials(config: &Config) -> Vec<String> {
    // Without the extra flags, every path below the PKI directory is one that machined has chosen.
    let mut plain = config.clone();
    if let Role::ControlPlane(role) = &mut plain.role {
        role.api_server.extra_args.clear();
        role.controller_manager_args.clear();
        role.scheduler.extra_args.clear();
    }
    let files = render(&plain);
    let words = files.iter().flat_map(|file| file.content.split(['=', '"', '\n']));
    words.filter(|word| word.starts_with(args::PKI)).map(str::to_owned).collect()
}

/// Lists the flags that name a certificate or a key, with their paths. A service's own check does not open these files.
fn credential_files(arguments: &str) -> impl Iterator<Item = (&str, &str)> {
    const ENDINGS: [&str; 7] = ["ca-file", "cafile", "cert-file", "certfile", "key-file", "keyfile", "-authority"];
    let names_file =
        |flag: &str| flag.starts_with("--kubelet-client-") || ENDINGS.iter().any(|end| flag.ends_with(end));
    let flags = arguments.lines().filter_map(|line| line.split_once('='));
    flags.filter(move |(flag, _)| names_file(flag))
}

/// Rewrites a service's error message in terms of the machine configuration, since the user has never seen the files
/// that machined renders.
fn in_terms_of_fields(message: &str, service: &str) -> String {
    let first = message.lines().next().unwrap_or_default();
    // The message consists of parts that are separated by ": ". Drop the line number, the word "error" and the
    // service's name, and replace each file's path by the field from which the file was rendered.
    let is_noise = |part: &str| {
        let is_line = part.strip_prefix("line ").is_some_and(|number| number.parse::<u32>().is_ok());
        is_line || ["error", service].contains(&part)
    };
    let field = |part: &str| args::FIELDS.iter().find(|(path, _)| part.ends_with(path)).map(|(_, field)| *field);
    let parts = first.split(": ").filter(|part| !is_noise(part)).map(|part| field(part).unwrap_or(part));
    parts.collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_file_from_an_extra_flag_does_not_count_as_generated_even_in_the_pki_directory() {
        let mut config = crate::tests::configuration();
        let machine_config::Role::ControlPlane(role) = &mut config.role else { panic!("a worker") };
        role.api_server.extra_args.insert("client-ca-file".into(), vec!["/etc/kubernetes/pki/users.crt".into()]);
        let generated = super::generated_credentials(&config);
        let files = super::render(&config);
        let named = files.iter().flat_map(|file| super::credential_files(&file.content));
        let foreign: Vec<_> = named.filter(|(_, path)| !generated.iter().any(|known| known == path)).collect();
        assert_eq!(foreign, [("--client-ca-file", "/etc/kubernetes/pki/users.crt")]);
    }

    #[test]
    fn errors_name_fields_instead_of_files() {
        for (message, expected) in [
            ("error: unexpected argument '--x' found\n\nUsage: kubelet", "unexpected argument '--x' found"),
            ("kubelet: /etc/kubernetes/kubelet.yaml: line 25: maxPods: no number", "extraConfig: maxPods: no number"),
        ] {
            assert_eq!(super::in_terms_of_fields(message, "kubelet"), expected);
        }
    }
}
