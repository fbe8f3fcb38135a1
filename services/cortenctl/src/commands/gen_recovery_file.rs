//! `cortenctl gen recovery-file` writes the file with which `cortenctl cluster restore` finds and opens the backups.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use config_backup::PrivateKey;
use jiff::Timestamp;
use machine_config::{ClusterIdentity, Label, Purpose, RecoveryFile};

use super::replace_secret;
use crate::{documents, labels, output};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Path to a control plane configuration that sets cluster.snapshots.s3
    #[arg(id = "control_plane_config", value_name = "CONFIG")]
    config: PathBuf,
    /// Path of the file to write. An existing file keeps its key and is updated with the current bucket settings
    #[arg(long, default_value = "recovery.yaml", value_name = "FILE")]
    file: PathBuf,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let config = documents::load(&args.config, &[])?;
    let cluster = config.check()?.cluster.name;
    let name = args.file.display().to_string();
    let key = if args.file.exists() {
        let text = documents::read(&args.file)?;
        labels::print_label(&args.file, &text);
        let existing = RecoveryFile::parse(&name, &text)?;
        ensure!(existing.cluster == cluster, "{name} belongs to cluster {}: name another --file", existing.cluster);
        existing.key
    } else {
        PrivateKey::generate()
    };
    let text = RecoveryFile::render(&config, &key).with_context(|| {
        format!("{} has no cluster.snapshots.s3, the bucket to restore from", args.config.display())
    })?;
    let identity = ClusterIdentity { name: cluster, ..ClusterIdentity::default() };
    let label = Label::new(Purpose::Recovery, identity, Timestamp::now());
    replace_secret(&args.file, &label.prepend_to(&text)).with_context(|| name.clone())?;
    eprintln!("wrote {name}; keep it secret and outside the cluster, since it decrypts all of the cluster's keys");
    let advice = "# Apply this to the control planes only.";
    output::text(&format!("{advice}\ncluster:\n  snapshots:\n    recoveryKey: {}\n", key.public_key()))
}
