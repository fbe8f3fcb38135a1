//! Checks a node and its cluster against the recommendations in `benchmark.txt`, which documents its own format.

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

use super::Exposure;
use crate::context::Context;

const TABLE: &str = include_str!("benchmark.txt");
/// A namespace without labels for Pod Security.
const BASELINE_NAMESPACE: &str = "kube-public";

/// One recommendation of the CIS benchmark.
struct Control<'a> {
    /// Number and title of the recommendation.
    title: &'a str,
    /// Checks to run, or the reason for an exception.
    checks: Vec<&'a str>,
}

fn controls(table: &str) -> Vec<Control<'_>> {
    let mut controls: Vec<Control<'_>> = Vec::new();
    for line in table.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match (line.strip_prefix("    "), controls.last_mut()) {
            (Some(check), Some(control)) => control.checks.push(check),
            _ => controls.push(Control { title: line, checks: Vec::new() }),
        }
    }
    controls
}

/// Checks all recommendations and reports every violation.
pub fn check(context: &Context, exposure: &Exposure) -> Result<()> {
    let path = format!("get --raw /api/v1/nodes/{}/proxy/configz", context.node().name);
    let configz: Value = serde_json::from_str(&context.kubectl(&path)?)?;
    let cluster = Examined { context, exposure, kubelet: &configz["kubeletconfig"] };
    let controls = controls(TABLE);
    let mut wrong = Vec::new();
    for control in &controls {
        let failures = control.checks.iter().filter_map(|check| cluster.meets(check).err());
        wrong.extend(failures.map(|why| format!("{}: {why:#}", control.title)));
    }
    ensure!(wrong.is_empty(), "not followed:\n{}", wrong.join("\n"));
    let exceptions = controls.iter().filter(|c| c.checks.iter().all(|check| check.starts_with("exception "))).count();
    println!(
        "  {} of {} recommendations are checked, {exceptions} have a reason",
        controls.len() - exceptions,
        controls.len()
    );
    Ok(())
}

fn require(holds: bool, otherwise: String) -> Result<()> {
    if holds { Ok(()) } else { bail!(otherwise) }
}

/// Inputs of the checks.
struct Examined<'a> {
    context: &'a Context,
    exposure: &'a Exposure,
    kubelet: &'a Value,
}

impl Examined<'_> {
    fn meets(&self, check: &str) -> Result<()> {
        let (verb, rest) = check.split_once(' ').with_context(|| format!("no check: {check}"))?;
        let (first, second) = rest.split_once(' ').unwrap_or((rest, ""));
        match verb {
            "exception" => Ok(()),
            "argument" => require(self.has_argument(first, second), format!("{first} runs without {second}")),
            "no-argument" => require(!self.has_argument(first, second), format!("{first} runs with {second}")),
            "mode" => self.mode(first, second),
            "absent" => require(self.exposure.files(first).next().is_none(), format!("{first} is there")),
            "listens" => self.listens(first, second),
            "configz" => {
                let found = self.kubelet.pointer(&format!("/{}", first.replace('.', "/"))).unwrap_or(&Value::Null);
                require(*found == serde_json::from_str::<Value>(second)?, format!("{first} is {found}"))
            }
            "denied" => self.denied(first, second),
            "refused" => self.refused(rest),
            "kubectl" => {
                let (words, expected) = rest.split_once(" => ").context("no output is named")?;
                let found = self.context.kubectl(words)?;
                require(found.trim() == expected, format!("kubectl {words} says {found}"))
            }
            _ => bail!("there is no check {verb:?}"),
        }
    }

    /// Tells whether the program has the flag with this value or, for a list, with all these values.
    fn has_argument(&self, program: &str, wanted: &str) -> bool {
        let (flag, value) = wanted.split_once('=').map_or((wanted, None), |(flag, value)| (flag, Some(value)));
        self.exposure.arguments(program).any(|argument| {
            let (name, given) = argument.split_once('=').unwrap_or((argument, "true"));
            let has = |one: &str| given.split(',').any(|item| item == one);
            name == flag && value.is_none_or(|value| value.split(',').all(has))
        })
    }

    fn mode(&self, most: &str, path: &str) -> Result<()> {
        let most = u32::from_str_radix(most, 8)?;
        let mut files = self.exposure.files(path).peekable();
        ensure!(files.peek().is_some(), "{path} is not there");
        match files.find(|file| file.mode & !most != 0 || file.owner != "0 0") {
            Some(file) => bail!("{} has mode {:o} and belongs to {}", file.path, file.mode, file.owner),
            None => Ok(()),
        }
    }

    fn listens(&self, program: &str, address: &str) -> Result<()> {
        let found: Vec<String> = self.exposure.ports(program).map(|port| port.address.to_string()).collect();
        let fits = |one: &String| one == address || one.split(':').next() == Some(address);
        let fitting = if address.contains(':') { found.iter().any(fits) } else { found.iter().all(fits) };
        require(!found.is_empty() && fitting, format!("{program} listens on {found:?}"))
    }

    /// `resource` may have a group and a subresource, as in `certificatesigningrequests.certificates.k8s.io/approval`.
    fn denied(&self, verb: &str, resource: &str) -> Result<()> {
        let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let (resource, group) = resource.split_once('.').unwrap_or((resource, ""));
        let review = json!({
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SubjectAccessReview",
            "spec": {
                "user": "somebody",
                "groups": ["system:authenticated"],
                "resourceAttributes": {"verb": verb, "group": group, "resource": resource, "subresource": subresource},
            },
        });
        let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        let answer: Value = serde_json::from_str(&self.context.create_raw(path, &review.to_string())?)?;
        require(answer["status"]["allowed"] == false, format!("it is allowed: {}", answer["status"]))
    }

    fn refused(&self, spec: &str) -> Result<()> {
        let spec: Value = serde_json::from_str(spec)?;
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "refused"}, "spec": spec});
        let path = format!("/api/v1/namespaces/{BASELINE_NAMESPACE}/pods?dryRun=All");
        match self.context.create_raw(&path, &pod.to_string()) {
            Ok(_) => bail!("the pod was admitted: {spec}"),
            Err(error) if format!("{error:#}").contains("violates PodSecurity") => Ok(()),
            Err(error) => Err(error),
        }
    }
}
