//! The report that compares a booted cluster's measurements with their targets.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::context::Context;

const TARGET_READY_SECONDS: f64 = 20.0;
const TARGET_MEMORY_MB: f64 = 120.0;
const TARGET_ANONYMOUS_MB: f64 = 75.0;
const TARGET_IMAGE_MB: f64 = 80.0;
/// Resident memory in MB of the processes that have a target of their own.
const PROCESS_TARGETS: [(&str, f64); 2] = [("init", 2.0), ("machined", 12.0)];

/// Prints the figures of the running cluster and writes them to `report-CLUSTER.json` beside the image.
pub fn report(context: &Context, ready: Duration) -> Result<()> {
    let boot: Value =
        serde_json::from_str(&context.cortenctl(&["boot-report", "-o", "json"])?).context("boot-report")?;
    let processes: Value =
        serde_json::from_str(&context.cortenctl(&["processes", "-o", "json"])?).context("processes")?;
    let sum = |figure: &str| {
        let all = processes.as_array().into_iter().flatten().filter(|process| is_ours(process));
        all.map(|process| process[figure].as_f64().unwrap_or(0.0)).sum::<f64>() / 1e6
    };
    let [proportional, anonymous, private, resident] =
        ["pssBytes", "anonymousBytes", "privateBytes", "rssBytes"].map(sum);
    let kernel = fs::metadata(&context.artifacts.image.kernel)?.len();
    let initramfs = fs::metadata(&context.artifacts.image.initramfs)?.len();
    #[expect(clippy::cast_precision_loss, reason = "megabytes for people")]
    let image = (kernel + initramfs) as f64 / 1e6;
    println!("report");
    line("power-on to Ready, seconds", ready.as_secs_f64(), TARGET_READY_SECONDS);
    line("resident memory of Rust processes, MB", proportional, TARGET_MEMORY_MB);
    line("  of which anonymous", anonymous, TARGET_ANONYMOUS_MB);
    println!(
        "  {:<42} {private:8.1}   (and {resident:.1} when shared pages count once per process)",
        "  of which not shared"
    );
    for process in processes.as_array().into_iter().flatten().filter(|process| is_ours(process)) {
        let figure = |name: &str| process[name].as_f64().unwrap_or(0.0) / 1e6;
        let name = process["name"].as_str().unwrap_or_default();
        let target = PROCESS_TARGETS.iter().find(|(process, _)| *process == name);
        let target = target.map(|(_, megabytes)| format!(", target {megabytes}")).unwrap_or_default();
        let [pss, anonymous, rss] = ["pssBytes", "anonymousBytes", "rssBytes"].map(figure);
        println!("    {name:<40} {pss:8.1}   anonymous {anonymous:.1}, with shared pages {rss:.1}{target}");
    }
    line("kernel and initramfs, MB", image, TARGET_IMAGE_MB);
    let report = json!({
        "secondsToReady": ready.as_secs_f64(), "rustProcessesMB": proportional, "rustProcessesPrivateMB": private, "rustProcessesRssMB": resident, "imageMB": image,
        "rustProcessesAnonymousMB": anonymous, "boot": boot, "processes": processes,
    });
    let file = context.artifacts.image.kernel.with_file_name(format!("report-{}.json", context.cluster.name));
    fs::write(&file, serde_json::to_vec_pretty(&report)?).with_context(|| file.display().to_string())?;
    println!("  all figures: {}", file.display());
    Ok(())
}

/// Containers, their shims and the runtime are not ours; inside a machine every other process is.
fn is_ours(process: &Value) -> bool {
    let name = process["name"].as_str().unwrap_or_default();
    !name.starts_with("containerd") && !["pause", "test-web", "crun", "runc"].contains(&name)
}

/// Prints the memory of one service of the first node.
pub fn report_memory(context: &Context, service: &str, state: &str, target: f64) -> Result<()> {
    let processes: Value = serde_json::from_str(&context.cortenctl(&["processes", "-o", "json"])?)?;
    let daemon = processes.as_array().into_iter().flatten().find(|process| process["name"] == service);
    let [pss, anonymous, rss] = ["pssBytes", "anonymousBytes", "rssBytes"]
        .map(|figure| daemon.and_then(|daemon| daemon[figure].as_f64()).unwrap_or_default() / 1e6);
    ensure!(pss > 0.0, "{service} is not among {processes}");
    line(&format!("{service} {state}, MB"), pss, target);
    println!("    anonymous {anonymous:.1}, with shared pages {rss:.1}");
    Ok(())
}

pub fn line(what: &str, measured: f64, target: f64) {
    println!("  {what:<42} {measured:8.1}   target {target}");
}
