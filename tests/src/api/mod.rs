//! API server integration tests against a real server and store, run as local processes and reached over TLS. They are
//! separate from the scenarios because floods and malformed input would disturb a shared cluster.

mod aggregator;
mod audit;
mod budgets;
mod certificates;
mod cold_cache;
mod conformance;
mod connections;
mod encryption;
mod event_flood;
pub mod extension;
mod flags;
mod flood;
mod golden;
mod handover;
pub mod helm;
mod history;
mod hostile;
mod identity;
mod kms;
mod kube_rs;
mod kubectl;
mod large_resource;
mod lists;
mod node_view;
pub mod permissions;
mod python;
mod requests;
mod responses;
mod resume;
mod scopes;
mod service_reuse;
pub mod session;
pub mod shell;
mod surface;
mod telemetry;
mod terraform;
mod twin;

use std::path::Path;

use anyhow::Result;
use futures_util::future::BoxFuture;

pub use aggregator::server::Sample;
pub use extension::webhook::Webhook;

use crate::runner::{self, Selection};
use crate::support::stack::{Stack, Store};

/// One check, with the arguments its server needs.
struct Check {
    name: &'static str,
    store: Store,
    /// `{folder}` expands to the stack's directory.
    arguments: &'static [&'static str],
    /// Files for the server, as name and content.
    files: &'static [(&'static str, &'static str)],
    run: fn(Stack) -> BoxFuture<'static, Result<()>>,
}

const CHECKS: &[Check] = &[
    Check {
        name: "flood",
        store: Store::Corten,
        // Few seats: a small machine can fill them.
        arguments: &["--max-requests-inflight=20", "--max-mutating-requests-inflight=10"],
        files: &[],
        run: |stack| Box::pin(flood::run(stack)),
    },
    Check {
        name: "connections",
        store: Store::Corten,
        arguments: &["--shutdown-delay-duration=1s"],
        files: &[],
        run: |stack| Box::pin(connections::run(stack)),
    },
    Check {
        name: "flags",
        store: Store::Corten,
        arguments: flags::ARGUMENTS,
        files: &[],
        run: |stack| Box::pin(flags::run(stack)),
    },
    plain("surface", Store::Corten, |stack| Box::pin(surface::run(stack))),
    Check {
        name: "responses",
        store: Store::Corten,
        arguments: &["--service-cluster-ip-range=10.96.0.0/16,fd00:96::/112"],
        files: &[],
        run: |stack| Box::pin(responses::run(stack)),
    },
    Check {
        name: "lists",
        store: Store::Corten,
        arguments: lists::ARGUMENTS,
        files: &[],
        run: |stack| Box::pin(lists::run(stack)),
    },
    Check {
        name: "lists-etcd",
        store: Store::Etcd,
        arguments: lists::ARGUMENTS,
        files: &[],
        run: |stack| Box::pin(lists::run(stack)),
    },
    plain("scopes", Store::Corten, |stack| Box::pin(scopes::run(stack))),
    Check {
        name: "service-reuse",
        store: Store::Corten,
        arguments: service_reuse::ARGUMENTS,
        files: &[],
        run: |stack| Box::pin(service_reuse::run(stack)),
    },
    plain("resume", Store::Corten, |stack| Box::pin(resume::run(stack))),
    plain("node-view", Store::Corten, |stack| Box::pin(node_view::run(stack))),
    plain("cold-cache", Store::Corten, |stack| Box::pin(cold_cache::run(stack))),
    plain("large-resource", Store::Corten, |stack| Box::pin(large_resource::run(stack))),
    plain("event-flood", Store::CortenWithQuota(event_flood::QUOTA_BYTES), |stack| Box::pin(event_flood::run(stack))),
    plain("budgets", Store::Corten, |stack| Box::pin(budgets::run(stack))),
    plain("history", Store::Corten, |stack| Box::pin(history::run(stack))),
    plain("golden", Store::Corten, |stack| Box::pin(golden::run(stack))),
    plain("golden-etcd", Store::Etcd, |stack| Box::pin(golden::run(stack))),
    plain("twin", Store::Corten, |stack| Box::pin(twin::run(stack))),
    plain("kubectl", Store::Corten, |stack| Box::pin(kubectl::newest(stack))),
    plain("kubectl-1.34", Store::Corten, |stack| Box::pin(kubectl::old(stack))),
    plain("helm", Store::Corten, |stack| Box::pin(helm::run(stack))),
    plain("kube-rs", Store::Corten, |stack| Box::pin(kube_rs::run(stack))),
    plain("terraform", Store::Corten, |stack| Box::pin(terraform::run(stack))),
    plain("python", Store::Corten, |stack| Box::pin(python::run(stack))),
    plain("kopf", Store::Corten, |stack| Box::pin(python::with_kopf(stack))),
    Check {
        name: "conformance",
        store: Store::Corten,
        arguments: conformance::ARGUMENTS,
        files: &[],
        run: |stack| Box::pin(conformance::run(stack)),
    },
    plain("extension", Store::Corten, |stack| Box::pin(extension::run(stack))),
    plain("replicas", Store::Corten, |stack| Box::pin(extension::replicas::run(stack))),
    plain("corpus", Store::Corten, |stack| Box::pin(extension::corpus::run(stack))),
    plain("aggregator", Store::Corten, |stack| Box::pin(aggregator::run(stack))),
    plain("telemetry", Store::Corten, |stack| Box::pin(telemetry::run(stack))),
    plain("certificates", Store::Corten, |stack| Box::pin(certificates::run(stack))),
    plain("hostile", Store::Corten, |stack| Box::pin(hostile::run(stack))),
    Check {
        name: "identity",
        store: Store::Corten,
        arguments: identity::ARGUMENTS,
        files: &[("authentication.yaml", requests::AUTHENTICATION)],
        run: |stack| Box::pin(identity::run(stack)),
    },
    plain("permissions", Store::Corten, |stack| Box::pin(permissions::run(stack))),
    Check {
        name: "encryption",
        store: Store::Corten,
        arguments: &[
            "--encryption-provider-config={folder}/encryption.yaml",
            "--encryption-provider-config-automatic-reload=true",
        ],
        files: &[("encryption.yaml", encryption::FIRST)],
        run: |stack| Box::pin(encryption::run(stack)),
    },
    Check {
        name: "audit",
        store: Store::Corten,
        arguments: audit::ARGUMENTS,
        files: &[("audit.yaml", audit::POLICY)],
        run: |stack| Box::pin(audit::run(stack)),
    },
    Check {
        name: "kms",
        store: Store::Corten,
        arguments: &[
            "--encryption-provider-config={folder}/encryption.yaml",
            "--encryption-provider-config-automatic-reload=true",
        ],
        files: &[("encryption.yaml", kms::PLAIN)],
        run: |stack| Box::pin(kms::run(stack)),
    },
    plain("handover", Store::Corten, |stack| Box::pin(handover::run(stack))),
    Check {
        name: "requests",
        store: Store::Corten,
        arguments: &[
            "--authentication-config={folder}/authentication.yaml",
            "--audit-policy-file={folder}/audit.yaml",
            "--audit-log-path={folder}/audit.log",
        ],
        files: &[("authentication.yaml", requests::AUTHENTICATION), ("audit.yaml", requests::AUDIT)],
        run: |stack| Box::pin(requests::run(stack)),
    },
];

/// Creates a check that needs no extra server flags.
const fn plain(name: &'static str, store: Store, run: fn(Stack) -> BoxFuture<'static, Result<()>>) -> Check {
    Check { name, store, arguments: &[], files: &[], run }
}

/// Runs the selected checks. `peer` is a directory of upstream binaries; running against its API server and etcd
/// validates the checks themselves.
pub fn run(selection: &Selection, peer: Option<&Path>) -> Result<()> {
    qemu::kubectl::ensure_installed()?;
    let corten = Stack::corten()?;
    let tests = selection.choose(CHECKS, |check| check.name, &[])?.into_iter().map(|check| {
        let programs = peer.unwrap_or(&corten).to_owned();
        runner::test(check.name, move || runner::block_on(run_check(check, &programs)))
    });
    runner::run(selection, &["corten"], tests.collect())
}

async fn run_check(check: &Check, programs: &Path) -> Result<()> {
    let arguments: Vec<String> = check.arguments.iter().map(|a| (*a).to_owned()).collect();
    let store = if programs.is_dir() { Store::Etcd } else { check.store };
    (check.run)(Stack::start_api_on(store, programs, &arguments, check.files).await?).await
}
