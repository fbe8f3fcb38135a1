//! Flags that vary what a test does. A test's header says which it follows.

use std::path::PathBuf;
use std::sync::OnceLock;

static OPTIONS: OnceLock<Options> = OnceLock::new();

#[derive(Debug, Default, clap::Args)]
#[command(next_help_heading = "Variations")]
pub struct Options {
    /// Seed of the random choices; by default a fixed one.
    #[arg(long, global = true)]
    pub seed: Option<u64>,
    /// Number of faults, pods, policies or updates, in tests that repeat something.
    #[arg(long, global = true)]
    pub rounds: Option<usize>,
    /// Run the slow cases of `twin` and `identity` too.
    #[arg(long, global = true)]
    pub thorough: bool,
    /// When a step of `rack` or of a scenario with outside software fails, keep everything running, and go on after a
    /// line on the input.
    #[arg(long, global = true)]
    pub pause: bool,
    /// Run only these files of the check `extension`, or faults of the scenario `rollback`.
    #[arg(long, global = true, value_delimiter = ',')]
    pub cases: Vec<String>,
    /// Published CustomResourceDefinitions for the check `corpus` or the scenario `gateway`.
    #[arg(long, global = true, value_name = "DIRECTORY")]
    pub crds: Option<PathBuf>,
    /// Run the pods of the scenarios with CRI-O, from the unpacked bundle that has bin/crio in this directory. Needs
    /// QEMU.
    #[arg(long = "cri-o", global = true, value_name = "DIRECTORY")]
    pub crio: Option<PathBuf>,
    /// Run the scenarios with the containerd whose release archive and .sha256sum file are in this directory.
    #[arg(long, global = true, value_name = "DIRECTORY", conflicts_with = "from_release")]
    pub containerd: Option<PathBuf>,
    /// The default runtime handler of the cluster that the scenarios share, such as runc.
    #[arg(long, global = true, value_name = "NAME")]
    pub runtime_handler: Option<String>,
    /// The directory of cri-dockerd's unpacked release, which has the program cri-dockerd, for the scenario `docker`.
    #[arg(long, global = true, value_name = "DIRECTORY")]
    pub cri_dockerd: Option<PathBuf>,
    /// The charts and image archives for scenarios such as `flannel`, in a subdirectory that has the scenario's name.
    #[arg(long, global = true, value_name = "DIRECTORY")]
    pub software: Option<PathBuf>,
    /// Take the images and cortenctl of the scenarios from this release.
    #[arg(long, global = true, value_name = "DIRECTORY|URL")]
    pub from_release: Option<String>,
    /// The system that `upgrade_from`, `upgrade_level` and `upgrade_resources` begin with: a commit, or a directory
    /// with corten.raw and cortenctl.
    #[arg(long, global = true, value_name = "COMMIT|DIRECTORY")]
    pub from: Option<String>,
}

impl Options {
    /// Makes these the [`options`] of this process. Call it before any test runs.
    pub fn install(self) {
        OPTIONS.get_or_init(|| self);
    }
}

/// The flags of this process; the defaults if it has installed none.
pub fn options() -> &'static Options {
    OPTIONS.get_or_init(Options::default)
}
