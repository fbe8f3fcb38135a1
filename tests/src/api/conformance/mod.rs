//! Upstream's conformance tests that start no container, run against a real control plane with hollow nodes. Each has
//! upstream's name and asserts at least what upstream does. Those of custom resources and policies are in
//! `extension/cases/conformance.txt`.

mod accounts;
mod certificates;
mod commands;
mod discovery;
mod fixture;
mod lifecycle;
mod lists;
mod namespaces;
mod pods;
mod quotas;
mod services;
mod watches;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use client::resource::{CONFIGMAPS, NAMESPACES, SERVICEACCOUNTS};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};

use self::fixture::Fixture;
use super::session::Server;
use crate::support::hollow;
use crate::support::stack::Stack;

/// One test asks for two nodes.
const NODES: usize = 2;
/// Simulated delay from binding to Running.
const POD_START_DELAY: Duration = Duration::from_millis(100);
const CONCURRENCY: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(80);
/// Short enough that a test can wait for a continue token to expire, long enough for one in use to stay valid.
pub const ARGUMENTS: &[&str] = &["--etcd-compaction-interval=10s"];

/// A test with its own implementation, as opposed to a generic lifecycle.
struct Test {
    /// Upstream's name, without the label `[Conformance]`.
    name: &'static str,
    run: fn(Fixture) -> BoxFuture<'static, Result<()>>,
}

/// Builds a table of names and test functions, which may take arguments after the fixture.
macro_rules! table {
    ($($name:literal => $function:ident($($argument:expr),*)),* $(,)?) => {
        &[$($crate::api::conformance::Test {
            name: $name,
            run: |fixture| Box::pin($function(fixture $(, $argument)*)),
        }),*]
    };
}
use table;

/// Ordered with the slowest first.
const TESTS: &[&[Test]] = &[
    lists::TESTS,
    watches::TESTS,
    namespaces::TESTS,
    quotas::TESTS,
    commands::TESTS,
    pods::TESTS,
    services::TESTS,
    accounts::TESTS,
    certificates::TESTS,
    discovery::TESTS,
];

/// A unit of execution that covers one or more upstream tests.
enum Case {
    One(&'static Test),
    Lifecycle(Box<lifecycle::Row>),
}

impl Case {
    fn names(&self) -> Vec<&str> {
        match self {
            Case::One(test) => vec![test.name],
            Case::Lifecycle(row) => row.tests.iter().map(String::as_str).collect(),
        }
    }

    async fn execute(&self, fixture: Fixture) -> Result<()> {
        match self {
            Case::One(test) => (test.run)(fixture).await,
            Case::Lifecycle(row) => lifecycle::run(&fixture, row).await.with_context(|| row.plural().to_owned()),
        }
    }
}

fn cases() -> Result<Vec<Case>> {
    let particular = TESTS.iter().copied().flatten().map(Case::One);
    Ok(particular.chain(lifecycle::rows()?.into_iter().map(|row| Case::Lifecycle(Box::new(row)))).collect())
}

pub async fn run(mut stack: Stack) -> Result<()> {
    let hollow_nodes = hollow::start_with_controllers(&mut stack, NODES, POD_START_DELAY).await?;
    let kubeconfig = stack.path("conformance.conf");
    std::fs::copy(stack.path("admin.conf"), &kubeconfig)?;
    let cases = cases()?;
    let numbered = cases.iter().enumerate();
    let all: Vec<_> = numbered.map(|(number, case)| run_indexed(&stack, &kubeconfig, number, case)).collect();
    let ended: Vec<(usize, Result<()>)> = stream::iter(all).buffer_unordered(CONCURRENCY).collect().await;
    hollow_nodes.abort();
    report(&cases, &ended)
}

/// Runs one case and returns its index and result.
async fn run_indexed(stack: &Stack, kubeconfig: &Path, number: usize, case: &Case) -> (usize, Result<()>) {
    (number, run_case(stack, kubeconfig, number, case).await)
}

async fn run_case(stack: &Stack, kubeconfig: &Path, number: usize, case: &Case) -> Result<()> {
    let fixture = Fixture {
        client: stack.client()?,
        server: Server { address: stack.api_address(), tls: stack.tls_of("root", &["system:masters"])? },
        kubeconfig: kubeconfig.to_owned(),
        namespace: format!("conformance-{number}"),
    };
    let playing = async {
        fixture.create(NAMESPACES, &json!({"metadata": {"name": fixture.namespace}})).await?;
        // Pods need the default service account.
        fixture.until(SERVICEACCOUNTS, "default", Value::is_object).await?;
        fixture.until(CONFIGMAPS, "kube-root-ca.crt", Value::is_object).await?;
        case.execute(fixture).await
    };
    tokio::time::timeout(TIMEOUT, playing).await.context("timed out")?
}

/// Prints a line per SIG, the failed tests, and the total.
fn report(cases: &[Case], ended: &[(usize, Result<()>)]) -> Result<()> {
    let mut failures: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (number, result) in ended {
        for name in cases[*number].names() {
            let failures = failures.entry(name).or_default();
            failures.extend(result.as_ref().err().map(|error| format!("{error:#}")));
        }
    }
    let mut families: BTreeMap<&str, [usize; 2]> = BTreeMap::new();
    for (name, failures) in &failures {
        families.entry(family(name)).or_default()[usize::from(!failures.is_empty())] += 1;
    }
    for (family, [passed, failed]) in &families {
        println!("  {family}: {passed} passed, {failed} failed");
    }
    for (name, failures) in &failures {
        failures.iter().for_each(|failure| println!("  FAILED {name}: {failure}"));
    }
    let [passed, failed] = families.values().fold([0, 0], |[p, f], [passed, failed]| [p + passed, f + failed]);
    println!("  {passed} passed, {failed} failed");
    ensure!(failed == 0, "{failed} of upstream's conformance tests fail");
    Ok(())
}

/// `sig-api-machinery` of `[sig-api-machinery] Watchers should …`.
fn family(name: &str) -> &str {
    name.split(['[', ']']).nth(1).unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Upstream's suite has 462 tests. Of those here, only "create Endpoints for Pods matching a
    /// Service" starts containers there.
    #[test]
    fn of_462_conformance_tests_143_run_without_containers() {
        let cases = cases().unwrap();
        let covered: BTreeSet<&str> = cases.iter().flat_map(Case::names).collect();
        let lines = include_str!("../extension/cases/conformance.txt").lines();
        let scripted: BTreeSet<&str> = lines.filter_map(|line| line.strip_prefix("== ")).collect();
        assert!(covered.is_disjoint(&scripted));
        assert_eq!(covered.len() + scripted.len(), 143);
        assert_eq!(family("[sig-apps] CronJob should"), "sig-apps");
    }
}
