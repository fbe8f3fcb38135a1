//! rsyslog and syslog-ng take the machine's logs over each transport and framing, and the log of a deleted pod can
//! still be read, but only with the right to its namespace.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use jiff::Timestamp;
use pki::{Ca, IssueRequest, Usage};
use qemu::drivers::namespace::BRIDGE_ADDRESS;
use serde_json::{Value, json};

use super::{Part, Server, Site};
use crate::context::Context;
use crate::scenarios::config::apply::contains;

pub const PART: Part = Part { name: "logs", packages: &["rsyslog"], start, check };

const LIMIT: Duration = Duration::from_secs(120);
const NAMESPACE: &str = "logs";
const WORDS: &str = "these \"last\" [words]";
/// The runtime cuts it into three pieces.
const LONG: usize = 40_000;

/// Both servers write what they have parsed as `host|program|time|structured data|message`, to a file for each input.
const RSYSLOG: &str = r#"
global(net.enableDNS="off")
module(load="imtcp")
module(load="imudp")
input(type="imtcp" port="601" name="rsyslog-newline")
input(type="imtcp" port="602" name="rsyslog-counted")
input(type="imudp" port="603" name="rsyslog-udp")
template(name="file" type="string" string="/%inputname%")
template(name="fields" type="string"
    string="%hostname%|%app-name%|%timereported:::date-rfc3339%|%structured-data%|%msg%\n")
action(type="omfile" dynaFile="file" template="fields")
"#;
const SYSLOG_NG: &str = r#"@version: current
options { keep-hostname(yes); use-dns(no); frac-digits(6); };
template fields "${HOST}|${PROGRAM}|${ISODATE}|${SDATA}|${MESSAGE}\n";
log { source { network(port(604) flags(syslog-protocol)); }; destination { file("/ng-newline" template(fields)); }; };
log { source { syslog(port(605)); }; destination { file("/ng-counted" template(fields)); }; };
log {
    source { syslog(port(606) transport(tls) tls(key-file("/ng.pem") cert-file("/ng.pem") peer-verify(no))); };
    destination { file("/ng-tls" template(fields)); };
};
"#;
/// Each input's file, scheme, port and framing.
const INPUTS: &[(&str, &str, u16, Option<&str>)] = &[
    ("rsyslog-newline", "tcp", 601, None),
    ("rsyslog-counted", "tcp", 602, Some("octet_counting")),
    ("rsyslog-udp", "udp", 603, None),
    ("ng-newline", "tcp", 604, Some("newline")),
    ("ng-counted", "tcp", 605, Some("octet_counting")),
    ("ng-tls", "tls", 606, Some("octet_counting")),
];

fn start(site: &Site) -> Result<(Vec<Server>, Value)> {
    // Its package conflicts with rsyslog's, so they cannot be fetched together.
    image::unpack_packages(&["syslog-ng-core"], &site.root)?;
    let ca = Ca::generate("logs")?;
    let request = IssueRequest { ips: vec![BRIDGE_ADDRESS.into()], usage: Usage::Server, ..IssueRequest::default() };
    let issued = ca.issue(IssueRequest { common_name: "syslog".into(), valid_for_days: 2, ..request })?;
    fs::write(site.root.join("ng.pem"), issued.cert_pem + &issued.key_pem)?;
    let flags = "-Fe --no-caps -f /syslog-ng.conf -R /tmp/ng.persist -p /run/ng.pid -c /run/ng.ctl";
    let servers =
        vec![site.start("rsyslogd", "-n -f /rsyslogd.conf", RSYSLOG)?, site.start("syslog-ng", flags, SYSLOG_NG)?];
    let destination = |(index, (_, scheme, port, framing)): (usize, &(&str, &str, u16, Option<&str>))| {
        let endpoint = format!("{scheme}://{BRIDGE_ADDRESS}:{port}");
        // The first gets all sources.
        let (sources, ca) =
            ((index > 0).then_some(["pods"]), (*scheme == "tls").then(|| BASE64_STANDARD.encode(ca.cert_pem())));
        let mut fields =
            json!({"endpoint": endpoint, "format": "syslog", "framing": framing, "sources": sources, "ca": ca});
        fields.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null()));
        fields
    };
    let destinations: Vec<_> = INPUTS.iter().enumerate().map(destination).collect();
    Ok((servers, json!({"machine": {"logging": {"destinations": destinations}}})))
}

fn check(context: &Context, site: &Site) -> Result<()> {
    let written = run_and_delete_job(context)?;
    for (file, ..) in INPUTS {
        context
            .within(LIMIT, &format!("the pod's lines in {file}"), || received(context, &site.read(file), written))?;
    }
    for text in ["|kubelet|", r#"|audit|"#, r#""kind":"Event""#] {
        context.within(LIMIT, text, || {
            ensure!(site.read(INPUTS[0].0).contains(text), "it has not arrived");
            Ok(())
        })?;
    }
    for selection in ["--workload=job/brief", "--selector=job-name=brief"] {
        let lines = context.cortenctl(&["logs", "--namespace", NAMESPACE, selection])?;
        contains(&lines, &format!("/short: {WORDS}\n"))?;
        ensure!(lines.contains(&format!("/long: {}\n", "x".repeat(LONG))), "the long line is not whole");
    }
    tenants(context)
}

/// Returns the time of the short line, once the kubelet has removed its file.
fn run_and_delete_job(context: &Context) -> Result<Timestamp> {
    context.kubectl(&format!("create namespace {NAMESPACE}"))?;
    context.kubectl(&format!("label namespace {NAMESPACE} pod-security.kubernetes.io/enforce=privileged"))?;
    let containers = [("short", WORDS), ("long", &"x".repeat(LONG))].map(|(name, text)| {
        json!({"name": name, "image": "corten.local/test-web:v1", "args": ["env", "TEXT"],
            "env": [{"name": "TEXT", "value": text}]})
    });
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"namespace": NAMESPACE, "name": "brief"},
        "spec": {"template": {"spec": {"restartPolicy": "Never", "containers": containers}}}});
    context.apply(&job.to_string())?;
    let kubectl = |words: &str| context.kubectl(&format!("--namespace={NAMESPACE} {words}"));
    kubectl("wait --for=condition=Complete job/brief --timeout=120s")?;
    let line = kubectl("logs job/brief --container=short --timestamps")?;
    kubectl("delete job/brief --cascade=foreground")?;
    let files = format!("get --raw /api/v1/nodes/{}/proxy/logs/pods/", context.node().name);
    context.within(LIMIT, "the removal of the pod's files", || {
        ensure!(!context.kubectl(&files)?.contains("logs_brief-"), "they are still there");
        Ok(())
    })?;
    Ok(line.split(' ').next().unwrap_or_default().parse()?)
}

fn received(context: &Context, file: &str, written: Timestamp) -> Result<()> {
    let records: Vec<Vec<&str>> = file.lines().map(|line| line.splitn(5, '|').collect()).collect();
    let stray = records.iter().find(|fields| fields.len() < 5 || fields[0] != context.node().name);
    ensure!(stray.is_none(), "a message is broken: {stray:.200?}");
    let of = |program: &str| records.iter().find(|fields| fields[1] == program).context("a line has not arrived");
    let (short, long) = (of("short")?, of("long")?);
    let is_own_time = short[2].parse::<Timestamp>()?.as_microsecond() == written.as_microsecond();
    ensure!(short[4] == WORDS && is_own_time, "{short:?} was written at {written}");
    for parameter in [r#"namespace="logs""#, r#"pod="brief-"#, r#"container="short""#, r#"cluster="e2e""#] {
        contains(short[3], parameter)?;
    }
    ensure!((7000..8000).contains(&long[4].len()), "the long line has {} bytes", long[4].len());
    Ok(())
}

fn tenants(context: &Context) -> Result<()> {
    for (namespace, user) in [(NAMESPACE, "owner"), ("default", "neighbour")] {
        context.kubectl(&format!("-n {namespace} create role logs --verb=get --resource=pods/log"))?;
        context.kubectl(&format!("-n {namespace} create rolebinding logs --role=logs --user={user}"))?;
    }
    let read = |user: &str, path: &str| format!("--as={user} get --raw /apis/telemetry.corten.dev/v1/{path}");
    context.eventually("the owner's lines", || {
        contains(&context.kubectl(&read("owner", "namespaces/logs/logs"))?, "[words]")
    })?;
    context.eventually("the neighbour's lines", || {
        let lines = context.kubectl(&read("neighbour", "namespaces/default/logs"))?;
        ensure!(!lines.contains("[words]"), "{lines}");
        Ok(())
    })?;
    for path in ["namespaces/logs/logs", "logs", "logs?service=kubelet"] {
        contains(&context.kubectl_fails(&read("neighbour", path))?, "Forbidden")?;
    }
    Ok(())
}
