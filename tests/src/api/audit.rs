//! Audit log rotation under load: backups have upstream's names, no event is lost, and old files are pruned by count
//! and age.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use http::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::session::Session;
use crate::support::stack::Stack;

/// Logs writes to one namespace, including request bodies.
pub const POLICY: &str = "apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- {level: Request, verbs: [create], namespaces: [default]}
- {level: None}
";
/// API server flags for this check.
pub const ARGUMENTS: &[&str] =
    &["--audit-policy-file={folder}/audit.yaml", "--audit-log-path={folder}/log/audit.log", "--audit-log-maxsize=1"];
const CLIENTS: usize = 4;
const WRITES_PER_CLIENT: usize = 40;
/// Object size in bytes, chosen to fill several one-megabyte files.
const SIZE: usize = 40_000;
const MEGABYTE: u64 = 1 << 20;
const OLD_BACKUP: &str = "audit-2020-01-01T00-00-00.000.log";
const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";
const UNRELATED_FILE: &str = "audit-notes.log";

pub async fn run(mut stack: Stack) -> Result<()> {
    let folder = stack.path("log");
    let sent = flood(&stack).await?;
    // Buffered events are flushed on shutdown.
    stop(&mut stack)?;
    let names = backups(&folder)?;
    let mut found = BTreeSet::new();
    for name in names.iter().map(String::as_str).chain(["audit.log"]) {
        let text = fs::read_to_string(folder.join(name))?;
        ensure!(text.len() as u64 <= MEGABYTE, "{name} has {} bytes", text.len());
        for line in text.lines() {
            let event: Value = serde_json::from_str(line).with_context(|| format!("{name}: {line:.200}"))?;
            let new = found.insert(event["requestObject"]["metadata"]["name"].as_str().unwrap_or_default().to_owned());
            ensure!(new, "{name}: duplicate event");
        }
    }
    ensure!(found == sent, "{} events of {} are in the log", found.len(), sent.len());
    println!("  {} events in {} files", found.len(), names.len() + 1);
    ensure!(names.len() >= CLIENTS * WRITES_PER_CLIENT * SIZE / MEGABYTE as usize, "only {names:?}");

    // Pruning by count. The log is appended to, and unrelated files are kept.
    let before = fs::read(folder.join("audit.log"))?;
    fs::write(folder.join(UNRELATED_FILE), "mine")?;
    start(&mut stack, &["--audit-log-maxbackup=2"]).await?;
    ensure!(backups(&folder)? == names[names.len() - 2..], "expected two backups: {:?}", backups(&folder)?);
    ensure!(fs::read(folder.join("audit.log"))? == before, "the log was not appended to");
    flood(&stack).await?;
    let later = backups(&folder)?;
    ensure!(later.len() == 2 && later.iter().all(|name| *name > names[names.len() - 1]), "the two newest: {later:?}");
    ensure!(folder.join(UNRELATED_FILE).exists(), "an unrelated file was deleted");

    // Pruning by age, with the other log format.
    fs::write(folder.join(OLD_BACKUP), "")?;
    stop(&mut stack)?;
    start(&mut stack, &["--audit-log-maxage=1", "--audit-log-format=legacy"]).await?;
    ensure!(
        backups(&folder)? == later,
        "expected only backups older than a day to be deleted: {:?}",
        backups(&folder)?
    );
    let mut session = Session::open(stack.api_address(), &stack.tls_of("root", &["system:masters"])?).await?;
    session.create(CONFIGMAPS, &json!({"metadata": {"name": "last"}})).await?;
    stop(&mut stack)?;
    let text = fs::read_to_string(folder.join("audit.log"))?;
    let line = text.lines().last().unwrap_or_default();
    for part in [
        " AUDIT: id=\"",
        " stage=\"ResponseComplete\" ip=\"127.0.0.1\" method=\"create\" user=\"root\" ",
        " as=\"<self>\" asgroups=\"<lookup>\" ",
        " namespace=\"default\" uri=\"/api/v1/namespaces/default/configmaps\" response=\"201\"",
    ] {
        ensure!(line.contains(part), "the line {line} has no {part}");
    }
    Ok(())
}

/// Writes objects from concurrent clients and returns their names.
async fn flood(stack: &Stack) -> Result<BTreeSet<String>> {
    let tls = stack.tls_of("root", &["system:masters"])?;
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let mut session = Session::open(stack.api_address(), &tls).await?;
        clients.spawn(async move {
            let mut names = Vec::new();
            for i in 0..WRITES_PER_CLIENT {
                let name = format!("m-{client}-{i}");
                let map = json!({"metadata": {"name": name}, "data": {"text": "x".repeat(SIZE)}});
                let path = format!("{CONFIGMAPS}?dryRun=All");
                let response = session.request(Method::POST, &path, "application/json", map.to_string().into()).await?;
                ensure!(response.status == 201, "{}", response.json());
                names.push(name);
            }
            Ok(names)
        });
    }
    let names: Result<Vec<Vec<String>>> = clients.join_all().await.into_iter().collect();
    Ok(names?.into_iter().flatten().collect())
}

/// Lists rotated files, oldest first, and checks that they are named as upstream names them.
fn backups(folder: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name == "audit.log" || name == UNRELATED_FILE {
            continue;
        }
        let pattern = "audit-0000-00-00T00-00-00.000.log";
        let matches = |(p, c): (char, char)| if p == '0' { c.is_ascii_digit() } else { p == c };
        ensure!(
            name.len() == pattern.len() && pattern.chars().zip(name.chars()).all(matches),
            "unexpected backup name {name}"
        );
        names.push(name);
    }
    names.sort();
    Ok(names)
}

fn stop(stack: &mut Stack) -> Result<()> {
    let ended = tokio::task::block_in_place(|| stack.stop_api())?;
    ensure!(ended.success(), "the API server did not exit cleanly: {ended}");
    Ok(())
}

async fn start(stack: &mut Stack, more: &[&str]) -> Result<()> {
    stack.api_arguments().extend(more.iter().map(|argument| (*argument).to_owned()));
    stack.run_api().await
}
