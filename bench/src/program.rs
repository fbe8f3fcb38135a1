//! Selects and builds the `corten` binary that the benchmarks measure: a release build by default, the development
//! build with `--dev`, or an existing binary with `--corten`.

use std::path::PathBuf;
use std::sync::OnceLock;

use anyhow::Result;
use qemu::{Artifacts, Hardware};

static CHOICE: OnceLock<Choice> = OnceLock::new();

#[derive(Default, clap::Args)]
pub struct Choice {
    /// The program `corten` to measure; by default a release build of this checkout.
    #[arg(long, global = true, value_name = "PROGRAM")]
    corten: Option<PathBuf>,
    /// Measure the development build, which is hardly optimized. Do not publish its figures.
    #[arg(long, global = true, conflicts_with = "corten")]
    dev: bool,
}

impl Choice {
    /// Stores the selection for the whole process. Call this before any benchmark runs.
    pub fn install(self) {
        CHOICE.get_or_init(|| self);
    }
}

/// Returns the path of the multi-call binary, after building it unless the user has named one.
pub fn corten() -> Result<PathBuf> {
    match CHOICE.get_or_init(Choice::default) {
        Choice { corten: Some(path), .. } => Ok(path.clone()),
        Choice { dev: true, .. } => Ok(image::host_binaries(&["corten"])?.join("corten")),
        Choice { .. } => image::release_corten(),
    }
}

/// Builds an OS image that contains [`corten`]. The image has its own name, so it does not replace the image of the
/// tests.
pub fn image(hardware: &Hardware) -> Result<Artifacts> {
    let is_release = matches!(CHOICE.get_or_init(Choice::default), Choice { corten: None, dev: false });
    Artifacts::build_named(hardware, "benchmark", corten()?, is_release)
}

/// Warns unless the benchmark program itself is a release build. This matters when the measured code runs in this
/// process instead of in [`corten`].
pub fn warn_unless_release(what: &str) -> Result<()> {
    if !std::env::current_exe()?.ends_with("release/bench") {
        eprintln!(
            "warning: {what} is a development build; use cargo run --release --features bench/jemalloc --bin bench"
        );
    }
    Ok(())
}
