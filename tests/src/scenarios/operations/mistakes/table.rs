//! Makes the same mistakes with each command of `commands.yaml`.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context as _, Error, Result, ensure};
use qemu::Node;
use serde::Deserialize;

use super::lab::{LIMIT, Lab};
use crate::context::Context;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    /// The commands that change no machine.
    harmless: Vec<String>,
    mutating: Vec<Row>,
}

/// Arguments with which a command must fail, and a part of its error.
type Mistake = (String, String);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    command: String,
    /// The arguments that were meant. They are also tried with another cluster's credentials and on its machine.
    meant: String,
    /// True if it takes neither `-n` nor `--config`, so that `mistakes` has those with the other cluster.
    #[serde(default)]
    unaimed: bool,
    /// The RPC at whose arrival the command is interrupted.
    call: String,
    misspelt: Mistake,
    /// Further ones: a wrong machine of this cluster, or a wrong file.
    #[serde(default)]
    mistakes: Vec<Mistake>,
    /// A part of its question, if it cannot be undone.
    asks: Option<String>,
    /// A part of its error when it is repeated. Without one, it succeeds again.
    again: Option<String>,
    /// The machine that goes off, whose answer to a repetition is a matter of timing. The worker is switched on again.
    stops: Option<String>,
}

fn table() -> Result<Table> {
    apimachinery::config_file::parse_lenient(include_str!("commands.yaml")).map_err(Error::msg)
}

/// Fails unless the table has exactly the commands that cortenctl's help lists.
pub fn is_complete(context: &Context) -> Result<()> {
    let Table { harmless, mutating } = table()?;
    let listed: BTreeSet<String> = mutating.into_iter().map(|row| row.command).chain(harmless).collect();
    let offered = commands_below(context, &[])?;
    let differing: Vec<_> = offered.symmetric_difference(&listed).collect();
    ensure!(differing.is_empty(), "mistakes/commands.yaml and cortenctl differ in the commands {differing:?}");
    Ok(())
}

fn commands_below(context: &Context, path: &[&str]) -> Result<BTreeSet<String>> {
    let help = context.cortenctl(&[path, &["--help"]].concat())?;
    if !help.contains("Commands:\n") {
        return Ok([path.join(" ")].into());
    }
    let groups = help.split("Commands:\n").skip(1);
    let names = groups.flat_map(|list| list.lines().map_while(|line| line.strip_prefix("  ")?.split(' ').next()));
    let mut found = BTreeSet::new();
    for name in names.filter(|name| !name.is_empty()) {
        found.extend(commands_below(context, &[path, &[name]].concat())?);
    }
    Ok(found)
}

/// Goes on after a wrong answer as long as the cluster is intact, to report all of them.
pub fn run(lab: &Lab<'_>) -> Result<()> {
    let mut wrong = Vec::new();
    for row in table()?.mutating {
        let mut answers = row.get_wrong(lab);
        lab.is_intact().with_context(|| format!("after mistakes with {}; {wrong:#?}", row.command))?;
        answers.push(row.interrupt_and_repeat(lab));
        wrong.extend(answers.into_iter().filter_map(Result::err).map(|error| format!("{}: {error:#}", row.command)));
        lab.is_intact().with_context(|| format!("after repeating {}; {wrong:#?}", row.command))?;
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

impl Row {
    fn get_wrong(&self, lab: &Lab<'_>) -> Vec<Result<()>> {
        let Self { command, meant, .. } = self;
        let aimed_at = |node: &Node| {
            let rest =
                meant.strip_prefix("-n ").map_or(meant.as_str(), |rest| rest.split_once(' ').unwrap_or_default().1);
            format!("{command} --yes -n {} {rest}", node.machine_endpoint())
        };
        let reason = if self.unaimed { "leave out -n" } else { "cannot connect to" };
        let mut answers = vec![
            lab.refuses(&aimed_at(lab.other.node()), reason),
            lab.refuses(&format!("{} --config $OTHER/cortenctl.yaml", aimed_at(lab.first)), reason),
        ];
        let mistakes = self.mistakes.iter().chain([&self.misspelt]);
        answers.extend(mistakes.map(|(words, reason)| lab.refuses(&format!("{command} {words}"), reason)));
        for part in self.asks.iter().flat_map(|question| [question.as_str(), "confirm with --yes"]) {
            answers.push(lab.refuses(&format!("{command} {meant}"), part));
        }
        answers
    }

    fn interrupt_and_repeat(&self, lab: &Lab<'_>) -> Result<()> {
        let words = format!("{} {} --yes", self.command, self.meant);
        lab.interrupt(&words, || calls(lab, &self.call))?;
        if self.stops.is_none() {
            lab.is_intact().context("after the interruption")?;
        }
        // Its answer depends on how far the interrupted run has come.
        let resumed = lab.run(&words);
        let repeated = match (&self.stops, &self.again) {
            (Some(machine), _) => {
                let _ = lab.run(&words);
                goes_off(lab, &lab.expand(machine))
            }
            (None, Some(reason)) => lab.refuses(&words, reason),
            (None, None) => lab.run(&words).map(drop),
        };
        repeated.with_context(|| format!("repeated after {resumed:?}"))
    }
}

/// Counts the calls of an RPC in the logs of all machines.
fn calls(lab: &Lab<'_>, rpc: &str) -> Result<usize> {
    let read = |node: &Node| fs::read(lab.file(&format!("{}.var/log/services/machined.log", node.name)));
    // The second machine loses its log with its reset.
    let logs = [read(lab.first)?, read(lab.worker)?, read(lab.second).unwrap_or_default()].concat();
    Ok(String::from_utf8_lossy(&logs).matches(&format!("{rpc} called by")).count())
}

/// A node in namespaces goes off instead of rebooting.
fn goes_off(lab: &Lab<'_>, name: &str) -> Result<()> {
    let Context { cluster, artifacts } = lab.context;
    let node = cluster.nodes.iter().find(|node| node.name == name).context("no such machine")?;
    let driver = lab.context.driver();
    lab.context.within(LIMIT, "the machine to go off", || {
        ensure!(!driver.is_on(cluster, node), "{name} is on");
        Ok(())
    })?;
    if name == lab.worker.name { driver.power_on(cluster, node, artifacts) } else { Ok(()) }
}
