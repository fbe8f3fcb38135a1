//! Prints what pods cost a node, and the ratios between two nodes.

use std::collections::BTreeSet;

use super::meter::{ALL, ByName, Usage};
use super::phases::Costs;

/// A figure that is compared: its name, how it is read, and the highest ratio that meets its target.
type Figure = (&'static str, fn(&Costs) -> f64, &'static str);

const FIGURES: [Figure; 8] = [
    ("CPU to start a pod, ms", |costs| value(&costs.start.cpu_ms, ALL), "0.4"),
    ("CPU to delete a pod, ms", |costs| value(&costs.deletion.cpu_ms, ALL), "0.5"),
    ("CPU of a pod without probes, ms/min", |costs| value(&costs.idle.cpu_ms, ALL), "none"),
    ("CPU of a pod with an HTTP probe, ms/min", |costs| value(&costs.http_probes.cpu_ms, ALL), "0.5"),
    ("CPU of a pod with an exec probe, ms/min", |costs| value(&costs.exec_probes.cpu_ms, ALL), "0.45"),
    ("CPU of the empty node, ms/min", |costs| value(&costs.empty.cpu_ms, ALL), "none"),
    ("time until all pods are Ready, s", |costs| costs.until_ready.as_secs_f64(), "0.4"),
    ("anonymous memory of a pod, kB", |costs| value(&costs.idle.anonymous_kb, ALL), "0.2, only with CRI-O"),
];

fn value(values: &ByName, name: &str) -> f64 {
    values.get(name).copied().unwrap_or_default()
}

pub fn by_process(costs: &Costs) {
    println!("\nAll columns but the last are per pod. CPU time is per minute, except for start and deletion.");
    table("CPU time, ms", costs, |usage| &usage.cpu_ms);
    table("anonymous memory, kB", costs, |usage| &usage.anonymous_kb);
    println!("\nall pods were Ready after {:.1} s\n", costs.until_ready.as_secs_f64());
}

fn table(title: &str, costs: &Costs, select: fn(&Usage) -> &ByName) {
    let columns = [
        ("start", select(&costs.start)),
        ("no probes", select(&costs.idle)),
        ("HTTP probes", select(&costs.http_probes)),
        ("exec probes", select(&costs.exec_probes)),
        ("deletion", select(&costs.deletion)),
        ("empty node", select(&costs.empty)),
    ];
    println!("\n{title:<22}{}", columns.map(|(heading, _)| format!("{heading:>13}")).concat());
    let names: BTreeSet<&str> = columns.iter().flat_map(|(_, values)| values.keys()).map(String::as_str).collect();
    for name in names.into_iter().filter(|name| *name != ALL).chain([ALL]) {
        println!("{name:<22}{}", columns.map(|(_, values)| format!("{:>13.1}", value(values, name))).concat());
    }
}

/// The targets apply only to the comparison with an earlier build.
pub fn ratios(ours: &Costs, peer: &str, theirs: &Costs, has_targets: bool) {
    println!("\n{:<42}{:>12}{peer:>12}{:>8}", "less is better", "this build", "ratio");
    for (name, read, target) in FIGURES {
        let [ours, theirs] = [ours, theirs].map(read);
        let target = if has_targets { format!("   target {target}") } else { String::new() };
        println!("{name:<42}{ours:>12.1}{theirs:>12.1}{:>8.2}{target}", ours / theirs);
    }
}
