//! Compares two builds of Corten, a baseline and a candidate. Both do the same work in alternating rounds, while their
//! CPU time, memory and pod startup latency are measured.
//!
//! A `Stack` is a control plane that runs as local processes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use qemu::kubectl::{cortenctl, output};
use qemu::{Artifacts, DriverName, Hardware, down, up};
use serde_json::Value;
use tests::context::Context;
use tests::support::plugin::init_process;
use tests::support::shapes::SHAPES;
use tests::support::stack::{Stack, cpu_seconds, memory_mb_at};
use tokio::runtime::Runtime;

use crate::api;
use crate::pods::NodeUnderTest;
use crate::scheduling;
use crate::sizes::Sizes;

const CLUSTER: &str = "compare";
/// The arguments of `apibench`, the load generator of the workload `requests`.
const APIBENCH: [&str; 3] = ["--objects=3000", "--reads=10000", "--lists=20"];
/// The size of the workload `scheduling`.
const SCHEDULED: Sizes = Sizes { nodes: Some(500), before: Some(100), pods: Some(3000) };
/// Pairs of the number of pods that start concurrently and the number of repetitions.
const WAVES: [(usize, usize); 2] = [(1, 15), (10, 3)];

// The two sides of the comparison, as indexes into arrays with one element per build.
const BASELINE: usize = 0;
const CANDIDATE: usize = 1;

/// Measured values, each with a name that includes its unit.
type Figures = Vec<(String, f64)>;
/// A function that starts new processes of a build, gives them a fixed amount of work and returns the measurements.
type Workload = fn(&Runtime, &Build) -> Result<Figures>;
const WORKLOADS: [(&str, Workload); 3] = [("requests", requests), ("scheduling", schedule), ("pods", pods)];

#[derive(Args)]
pub struct Options {
    /// The program `corten` of another checkout, with its `cortenctl` beside it.
    baseline: PathBuf,
    /// A program `corten` of this checkout, such as the release build.
    candidate: PathBuf,
    /// The root.img that the other checkout builds for QEMU. The baseline's node boots from it in the workload `pods`.
    #[arg(long)]
    baseline_root: PathBuf,
    /// Number of alternating rounds. The results are medians.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Run only this workload.
    #[arg(long, value_parser = WORKLOADS.map(|(name, _)| name))]
    only: Option<String>,
}

struct Build {
    corten: PathBuf,
    artifacts: Artifacts,
}

pub fn run(runtime: &Runtime, options: &Options) -> Result<()> {
    let builds = builds(options)?;
    // For each figure and side, the values of all rounds.
    let mut summary: BTreeMap<String, [Vec<f64>; 2]> = BTreeMap::new();
    for (name, workload) in
        WORKLOADS.into_iter().filter(|(name, _)| options.only.as_ref().is_none_or(|only| only == name))
    {
        for round in 1..=usize::from(options.rounds) {
            // Alternate which build runs first, so that the order favors neither.
            let order = if round % 2 == 1 { [BASELINE, CANDIDATE] } else { [CANDIDATE, BASELINE] };
            for side in order {
                let build = &builds[side];
                let title = format!("{name}, round {round}, {}", build.corten.display());
                println!("== {title}");
                for (figure, value) in workload(runtime, build).context(title)? {
                    summary.entry(format!("{name}: {figure}")).or_default()[side].push(value);
                }
            }
        }
    }
    println!("{:<56}{:>32}{:>32}{:>8}", "median (least to most); less is better", "baseline", "candidate", "ratio");
    for (figure, sides) in summary {
        let [(baseline, baseline_text), (candidate, candidate_text)] = sides.map(median_and_range);
        println!("{figure:<56}{baseline_text:>32}{candidate_text:>32}{:>8.2}", candidate / baseline);
    }
    Ok(())
}

/// Returns the median, and a text with the median, minimum and maximum.
fn median_and_range(mut values: Vec<f64>) -> (f64, String) {
    values.sort_by(f64::total_cmp);
    let at = |index: usize| values.get(index).copied().unwrap_or(f64::NAN);
    let last = values.len().saturating_sub(1);
    (at(last / 2), format!("{:.2} ({:.2} to {:.2})", at(last / 2), at(0), at(last)))
}

/// Returns the baseline and the candidate. Each has its own init and `cortenctl`, so they need not be compatible.
fn builds(options: &Options) -> Result<[Build; 2]> {
    let existing = |path: &Path| fs::canonicalize(path).with_context(|| path.display().to_string());
    let baseline = existing(&options.baseline)?;
    let cortenctl = existing(&baseline.with_file_name("cortenctl"))?;
    let root_image = existing(&options.baseline_root)?;
    let candidate = existing(&options.candidate)?;
    // The baseline's root image has a development build of init, so the candidate also uses a development init.
    let is_release = false;
    let ours = Artifacts::build_named(&Hardware::default(), CLUSTER, candidate.clone(), is_release)?;
    let mut theirs = ours.clone();
    theirs.image.root_image = root_image;
    theirs.use_cortenctl(cortenctl);
    Ok([Build { corten: baseline, artifacts: theirs }, Build { corten: candidate, artifacts: ours }])
}

/// Writes, reads, lists and watches ConfigMaps.
fn requests(runtime: &Runtime, build: &Build) -> Result<Figures> {
    let stack = runtime.block_on(Stack::start_api(&build.corten, &[], &[]))?;
    let meter = Meter::of_stack(&stack)?;
    let rows = runtime.block_on(api::measure(&stack, &APIBENCH.map(str::to_owned)))?;
    let costs = rows.into_iter().map(|(name, [_rate, cost])| (format!("processor µs for {name}"), cost));
    Ok(meter.read()?.into_iter().chain(costs).collect())
}

/// Registers simulated nodes and schedules plain pods onto them.
fn schedule(runtime: &Runtime, build: &Build) -> Result<Figures> {
    let stack = runtime.block_on(Stack::start(&build.corten))?;
    let meter = Meter::of_stack(&stack)?;
    // The first shape is SchedulingBasic, whose pods have no constraints.
    runtime.block_on(scheduling::run_on(&SHAPES[0], &SCHEDULED, None, Some(&stack)))?;
    meter.read()
}

/// Starts and removes real pods on a node that runs in Linux namespaces.
fn pods(runtime: &Runtime, build: &Build) -> Result<Figures> {
    down::down(CLUSTER)?;
    let node_count = 1;
    let cluster = up::configure(CLUSTER, DriverName::Namespace, node_count, &build.artifacts)?;
    let mut figures = Figures::new();
    Context { cluster, artifacts: build.artifacts.clone() }.run_and_remove(|context| {
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        // Import the image directly, because `Context::prepare` passes flags that an older cortenctl lacks.
        let mut import = cortenctl(&context.cluster, &context.artifacts.cortenctl());
        output(import.args(["image", "import"]).arg(&context.artifacts.image.test_web))?;
        context.eventually("the ServiceAccount of pods", || context.kubectl("get serviceaccount default").map(drop))?;
        let mut node = runtime.block_on(NodeUnderTest::new(&context.cluster.kubeconfig()))?;
        // `cycle(n)` starts and removes n pods, and returns the startup time. The first cycle is only a warm-up.
        runtime.block_on(node.cycle(1))?;
        let meter = Meter::of_node(context)?;
        let first_revision = revision(context)?;
        for (count, waves) in WAVES {
            let mut times = Vec::new();
            for _ in 0..waves {
                times.push(runtime.block_on(node.cycle(count))?.as_secs_f64() * 1000.0);
            }
            let (median, _) = median_and_range(times);
            figures.push((format!("ms to start {count} at once"), median));
        }
        figures.extend(meter.read()?);
        figures.push(("writes to the store".to_owned(), revision(context)? - first_revision));
        Ok(())
    })?;
    Ok(figures)
}

/// Returns the store's current revision, which increases by one with each write.
fn revision(context: &Context) -> Result<f64> {
    let list: Value = serde_json::from_str(&context.kubectl("get --raw /api/v1/namespaces")?)?;
    Ok(list["metadata"]["resourceVersion"].as_str().unwrap_or_default().parse()?)
}

/// Measures the CPU time and memory of processes.
struct Meter {
    processes: Vec<Process>,
}

struct Process {
    name: String,
    /// The process's directory in /proc.
    folder: PathBuf,
    /// The CPU time that the process had used when the meter was created.
    initial_cpu_seconds: f64,
}

impl Meter {
    fn new(processes: impl IntoIterator<Item = (String, PathBuf)>) -> Self {
        let mut measured = Vec::new();
        for (name, folder) in processes {
            let initial_cpu_seconds = cpu_seconds(&folder);
            measured.push(Process { name, folder, initial_cpu_seconds });
        }
        Self { processes: measured }
    }

    fn of_stack(stack: &Stack) -> Result<Self> {
        let mut processes = Vec::new();
        for (name, _) in stack.cpu_usage() {
            processes.push((name.to_owned(), PathBuf::from(format!("/proc/{}", stack.pid(name)?))));
        }
        Ok(Self::new(processes))
    }

    /// Measures those processes of the node that run the program `corten`.
    fn of_node(context: &Context) -> Result<Self> {
        let mut processes = Vec::new();
        for entry in fs::read_dir(format!("/proc/{}/root/proc", init_process(context)?))?.flatten() {
            let folder = entry.path();
            let runs_corten = fs::read_link(folder.join("exe")).is_ok_and(|exe| exe.ends_with("corten"));
            if runs_corten && let Ok(name) = fs::read_to_string(folder.join("comm")) {
                processes.push((name.trim().to_owned(), folder));
            }
        }
        let meter = Self::new(processes);
        ensure!(!meter.processes.is_empty(), "the node's services were not found");
        Ok(meter)
    }

    /// Returns the CPU time since the meter was created and the anonymous memory, per process and in total.
    fn read(&self) -> Result<Figures> {
        let mut sums = BTreeMap::new();
        for Process { name, folder, initial_cpu_seconds } in &self.processes {
            let [_, anonymous, _] = memory_mb_at(folder).with_context(|| format!("{name} has ended"))?;
            let used_cpu_seconds = cpu_seconds(folder) - initial_cpu_seconds;
            for (unit, value) in [("processor s", used_cpu_seconds), ("anonymous MB", anonymous)] {
                for figure in [unit.to_owned(), format!("{unit} of {name}")] {
                    *sums.entry(figure).or_default() += value;
                }
            }
        }
        Ok(sums.into_iter().collect())
    }
}
