//! Checks of custom resources, webhooks, policies and aggregated servers.
//!
//! The check `extension` runs each file in `cases/` on a server of its own and reports every failure.
//! `--cases schemas,versions/deprecated` selects files, or the cases of a file whose titles contain a text. The files
//! are read when the check runs.
//!
//! # Files
//!
//! `#` starts a comment line and `== TITLE` a case. An indented line continues the previous one. A line that starts
//! with `ours` or `upstream` applies to that server only. These lines may precede the first case:
//!
//! | line | effect |
//! |---|---|
//! | `flags FLAG…` | passes flags to the API server; `{folder}` is its directory |
//! | `file NAME TEXT` | writes a file into that directory |
//! | `controllers` | starts the controller manager, with the API server's feature gates |
//! | `parallel` | runs the cases at once, each with its own `$group`; upstream delays the first create of a kind |
//!
//! Without `parallel`, the objects that a case creates by POST are deleted when it ends, except for namespaces.
//!
//! # Steps
//!
//! | step | effect |
//! |---|---|
//! | `GET PATH [@HEADER=VALUE]…` | sends a request; likewise `DELETE`, and with a body `POST` and `PUT` |
//! | `PATCH PATH BODY` | sends a merge patch, or a JSON patch if the body is a list |
//! | `APPLY PATH BODY` | applies on the server; the manager is `test` unless the path names one |
//! | `EDIT PATH BODY` | reads the object, applies a merge patch to it and puts it back |
//! | `create NAME BODY` | posts to `$widgets` |
//! | `crd BODY` | defines or redefines a kind and waits until it is established; see [`templates::definition`] |
//! | `validating NAME BODY`, `mutating NAME BODY` | creates a webhook configuration; see [`templates::configuration`] |
//! | `policy NAME BODY` | creates an admission policy and its binding; see [`templates::policy`] |
//! | `hook PATH BODY` | sets the answers of the webhook server; see [`webhook::Script`] |
//! | `calls [PATH]` | yields the list of new calls to that server: `{path, query, method, headers, body, connection}` |
//! | `watch NAME PATH [@HEADER=VALUE]…` | opens a watch |
//! | `event NAME` | yields its next event, or the text `the watch ended` |
//! | `$ COMMAND` | runs a shell command as the administrator; the status is its exit code |
//! | `restart` | restarts the API server |
//! | `pause DURATION` | waits; meant for `upstream`, where no answer shows that a change has arrived |
//! | `until STEP` | repeats the step until its expectations hold, and abandons the case after 20 seconds |
//!
//! A body is YAML in flow style. Valid JSON, and anything after `raw:`, is sent verbatim. In the YAML of a widget,
//! `apiVersion`, `kind` and the name may be omitted.
//!
//! `$name` and `${name}` are replaced everywhere: `$group` (`example.com`), `$widgets` (the collection in version v1
//! and namespace `default`), `$widgets2` (in v2), `$crd` (the path of their definition), `$crds`, `$hook` (the webhook
//! server's URL), `$port` and `$ca` (its port and CA bundle), `$stranger` (another bundle), `$folder`, and the saved
//! values.
//!
//! # Expectations
//!
//! They follow their step. Without a status, it must succeed.
//!
//! | line | meaning |
//! |---|---|
//! | `=> STATUS [TEXT]` | has this status and contains the text; may also end the step's line |
//! | `> TEXT`, `- TEXT` | contains, or lacks, the text; `…` stands for any text |
//! | `~ [POINTER] YAML` | has at least these fields; lists must have the same length, and null matches absence |
//! | `= POINTER YAML` | has exactly this value at a JSON pointer |
//! | `save NAME [POINTER]` | stores the value for `$NAME` |
//!
//! Texts are sought in the body, in its strings without JSON's escapes, and in the headers, which read `name: value`.

pub mod corpus;
mod expect;
mod parse;
pub mod replicas;
pub mod steps;
pub mod templates;
pub mod webhook;

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use futures_util::{StreamExt as _, stream};
use tokio::sync::Mutex;

use crate::runner::options;
use crate::support::stack::{Component, Stack, Store};
use parse::File;
use steps::Runner;

const FILES_AT_ONCE: usize = 4;
const CASES_AT_ONCE: usize = 16;

pub async fn run(stack: Stack) -> Result<()> {
    let programs = stack.components.clone();
    let mut spare = Some(stack);
    let mut runs = Vec::new();
    for (name, file) in selected(&options().cases, programs.is_dir())? {
        let stack = spare.take_if(|_| file.flags.is_empty());
        runs.push(run_file(name, file, stack, &programs));
    }
    drop(spare);
    let failures = stream::iter(runs).buffer_unordered(FILES_AT_ONCE).concat().await;
    ensure!(failures.is_empty(), "{} failed:\n{}", failures.len(), failures.join("\n"));
    Ok(())
}

/// Parses the files that `selection` names, or all if it is empty.
fn selected(selection: &[String], upstream: bool) -> Result<Vec<(String, File)>> {
    let folder = image::workspace_root().join("tests/src/api/extension/cases");
    let mut names = selection.to_vec();
    if names.is_empty() {
        let paths = fs::read_dir(&folder)?.flatten().map(|entry| entry.path());
        names.extend(paths.filter_map(|path| Some(path.file_stem()?.to_str()?.to_owned())));
        names.sort();
    }
    let read = |name: &String| {
        let (name, title) = name.split_once('/').unwrap_or((name, ""));
        let path = folder.join(name).with_extension("txt");
        let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let mut file = parse::file(&text, upstream).with_context(|| path.display().to_string())?;
        file.cases.retain(|case| case.title.contains(title));
        ensure!(title.is_empty() || !file.cases.is_empty(), "no title in {name} contains {title:?}");
        Ok((name.to_owned(), file))
    };
    names.iter().map(read).collect()
}

/// Runs the cases of a file, on `stack` if there is one, and describes the failures.
async fn run_file(name: String, file: File, stack: Option<Stack>, programs: &Path) -> Vec<String> {
    let start = Instant::now();
    let failures = run_cases(&file, stack, programs).await.unwrap_or_else(|error| vec![format!(" {error:#}")]);
    let seconds = start.elapsed().as_secs_f64();
    println!("  {name}: {} cases, {} failures, {seconds:.1} s", file.cases.len(), failures.len());
    failures.iter().map(|failure| format!("{name}.txt:{failure}")).collect()
}

async fn run_cases(file: &File, stack: Option<Stack>, programs: &Path) -> Result<Vec<String>> {
    let files: Vec<(&str, &str)> = file.files.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect();
    let mut stack = match stack {
        Some(stack) => stack,
        None => Stack::start_api_on(Store::of(programs), programs, &file.flags, &files).await?,
    };
    if file.controllers {
        let gates = file.flags.iter().map(String::as_str).filter(|flag| flag.starts_with("--feature-gates="));
        stack.start_component_with(Component::ControllerManager, &Vec::from_iter(gates))?;
    }
    let stack = Mutex::new(stack);
    let mut runs = Vec::new();
    for case in &file.cases {
        runs.push(Runner::start(&stack, case, file.parallel).await?.run(case));
    }
    Ok(stream::iter(runs).buffered(if file.parallel { CASES_AT_ONCE } else { 1 }).concat().await)
}
