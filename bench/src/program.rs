//! The build of Corten that a benchmark measures.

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
    /// Makes this the choice of the process. Call it before any benchmark runs.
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

/// Builds an image around [`corten`], apart from the image that tests use.
pub fn image(hardware: &Hardware) -> Result<Artifacts> {
    let is_release = matches!(CHOICE.get_or_init(Choice::default), Choice { corten: None, dev: false });
    Artifacts::build_named(hardware, "benchmark", corten()?, is_release)
}

/// For code that is measured inside this program, and so has its profile instead of that of [`corten`].
pub fn warn_unless_release(what: &str) -> Result<()> {
    if !std::env::current_exe()?.ends_with("release/bench") {
        eprintln!(
            "warning: {what} is a development build; use cargo run --release --features bench/jemalloc --bin bench"
        );
    }
    Ok(())
}
