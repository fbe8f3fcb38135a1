//! The directory in which `cortenctl cluster` keeps a cluster's files: controlplane.yaml and worker.yaml, which are the
//! machine configurations with the cluster's keys, and cortenctl.yaml with the administrator's credentials. The layout
//! is that of `cortenctl gen config`.

use std::fs;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use jiff::Timestamp;
use machine_config::{Document, NewCluster, Secrets};
use serde_json::{Map, json};

use super::Common;
use super::target::{self, MachineFlags, Target};
use crate::commands::gen_config::{self, CONTROLPLANE, CREDENTIALS, Configs, Patches, WORKER};
use crate::commands::{create_new_secret, create_parent, replace_secret};
use crate::context::{self, Context};
use crate::{documents, progress};

pub(super) const API_PORT: u16 = 6443;

#[derive(Debug, Default, PartialEq, clap::Args)]
pub(crate) struct Settings {
    /// URL of the Kubernetes API server, as https://HOST:6443 [default: the virtual IP, else the first control plane
    /// node]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Unused IPv4 address for the control plane nodes to share, so that the API server stays reachable if one fails
    #[arg(long, value_name = "ADDR")]
    virtual_ip: Option<Ipv4Addr>,
    #[command(flatten)]
    pub(super) patches: Patches,
}

impl Settings {
    fn generate(&self, name: &str, default_endpoint: &str, secrets: &Secrets) -> anyhow::Result<Configs> {
        let virtual_ip_url = self.virtual_ip.map(|ip| format!("https://{ip}:{API_PORT}"));
        let endpoint = self.endpoint.clone().or(virtual_ip_url).unwrap_or_else(|| default_endpoint.to_owned());
        let cluster = NewCluster { name: name.to_owned(), endpoint, cert_sans: Vec::new(), install_disk: None };
        let mut patches = self.patches.clone();
        if let Some(ip) = self.virtual_ip {
            patches.config_patch.push(format!("cluster: {{virtualIP: {{address: {ip}}}}}"));
        }
        Configs::generate(&cluster, secrets, &patches)
    }
}

/// Returns true if a directory is missing or empty.
pub(super) fn is_unused(path: &Path) -> bool {
    !path.exists() || fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none())
}

pub(super) struct ClusterDirectory {
    pub(super) path: PathBuf,
    /// True if this run has generated the files. They are not on disk until [`ClusterDirectory::save`] is called.
    pub(super) is_new: bool,
    pub(super) configs: Configs,
    /// The URL of the API server.
    pub(super) endpoint: String,
    pub(super) context: Context,
    /// The text of cortenctl.yaml.
    credentials: String,
}

impl ClusterDirectory {
    pub(super) fn open(args: &Common) -> anyhow::Result<Self> {
        let controlplane = documents::load(&args.dir().join(CONTROLPLANE), &[])?;
        let file = args.dir().join(WORKER);
        let worker = Document::read(&file.display().to_string(), &documents::read(&file)?)?;
        Self::checked(args, Configs { controlplane, worker }, documents::read(&args.dir().join(CREDENTIALS))?)
    }

    /// Opens the directory, or generates the files in memory if it is missing or empty. Existing files are never
    /// changed, since machines may already have been configured from them.
    pub(super) fn open_or_generate(
        args: &Common,
        machines: &MachineFlags,
        settings: &Settings,
    ) -> anyhow::Result<Self> {
        if is_unused(args.dir()) {
            return Self::generate(args, machines, settings);
        }
        let directory =
            Self::open(args).context("--dir must name a new directory, or the directory of an earlier run")?;
        // If any flags were given, they must produce the same configurations as the existing files.
        if *settings != Settings::default() {
            let Configs { controlplane, worker } = &directory.configs;
            let secrets = Secrets::of(controlplane.check()?).context("controlplane.yaml holds no keys")?;
            let wanted = settings.generate(&args.name, &directory.endpoint, &secrets)?;
            // The first run may have chosen the subnets that the flags leave open.
            let network = &controlplane.tree()["cluster"]["network"];
            let unset = settings.patches.unset_subnets()?;
            let kept: Map<_, _> =
                unset.iter().map(|list| (list.field().to_owned(), network[list.field()].clone())).collect();
            let wanted = wanted.patch("the subnets", &json!({"cluster": {"network": kept}}).to_string())?;
            ensure!(
                wanted.controlplane.tree() == controlplane.tree() && wanted.worker.tree() == worker.tree(),
                "the files in {} differ from what --endpoint, --virtual-ip and the patches ask for: edit the files, \
                 and leave these flags out; machines that have joined change only with `cortenctl patch`",
                directory.path.display()
            );
        }
        Ok(directory)
    }

    fn generate(args: &Common, machines: &MachineFlags, settings: &Settings) -> anyhow::Result<Self> {
        let secrets = gen_config::new_secrets()?;
        // The endpoint is the first control plane's address, which a patch may change. Generate a draft with a
        // placeholder endpoint to learn that address.
        let draft = settings.generate(&args.name, &format!("https://localhost:{API_PORT}"), &secrets)?;
        let endpoints = target::endpoints(&machines.targets(&draft, &settings.patches)?);
        let first = endpoints.first().context("a cluster needs --control-plane")?;
        let (host, _port) = machine_client::split(first)?;
        let url = format!("https://{}", SocketAddr::new(host.parse()?, API_PORT));
        let configs = settings.generate(&args.name, &url, &secrets)?;
        Self::new(args, configs, &endpoints)
    }

    /// Issues the administrator's credentials for these configurations. Nothing is written yet.
    pub(super) fn new(args: &Common, configs: Configs, endpoints: &[String]) -> anyhow::Result<Self> {
        let secrets = Secrets::of(configs.controlplane.check()?).context("the control plane has no keys")?;
        let credentials = gen_config::credentials(&args.name, endpoints, &secrets.machine_ca, "admin")?;
        Ok(Self { is_new: true, ..Self::checked(args, configs, credentials)? })
    }

    /// Builds the directory from the contents of its three files. Fails unless all of them belong to the cluster
    /// `args.name`.
    fn checked(args: &Common, configs: Configs, credentials: String) -> anyhow::Result<Self> {
        let path = args.dir().to_owned();
        let path_of = |file| path.join(file).display().to_string();
        let context = context::parse(&credentials, None).with_context(|| path_of(CREDENTIALS))?;
        for (file, document) in [(CONTROLPLANE, &configs.controlplane), (WORKER, &configs.worker)] {
            let config = document.check()?;
            let name = config.cluster.name;
            ensure!(name == args.name, "{} belongs to cluster {name}, not to {}", path_of(file), args.name);
            let is_trusted = context.ca.contains(config.machine.ca_cert.trim());
            ensure!(is_trusted, "{} and {} have different CAs", path_of(file), path_of(CREDENTIALS));
        }
        let endpoint = configs.controlplane.check()?.cluster.endpoint.to_string();
        Ok(Self { path, is_new: false, configs, endpoint, context, credentials })
    }

    /// Writes the files if this run has generated them. A new directory is created atomically, with all files.
    pub(super) fn save(&self) -> anyhow::Result<()> {
        if self.is_new {
            self.write().with_context(|| self.path.display().to_string())?;
            println!("wrote {}; keep a copy, since it has the cluster's keys", self.path.display());
        }
        Ok(())
    }

    fn write(&self) -> io::Result<()> {
        // Both branches fail if a concurrent run has filled the directory.
        if self.path.exists() {
            // Write in place, because the current directory, a link or a mount point cannot be replaced by a rename.
            self.write_files(&self.path)?;
        } else {
            let draft = tempfile::tempdir_in(create_parent(&self.path)?)?;
            self.write_files(draft.path())?;
            fs::rename(draft.path(), &self.path)?;
        }
        // Sync the directory and its parent, except on Windows, which cannot open a directory as a file.
        if cfg!(unix) {
            fs::File::open(&self.path)?.sync_all()?;
            fs::File::open(self.path.join(".."))?.sync_all()?;
        }
        Ok(())
    }

    fn write_files(&self, directory: &Path) -> io::Result<()> {
        let now = Timestamp::now();
        for (name, text) in [
            (CONTROLPLANE, &gen_config::labelled(&self.configs.controlplane, now)),
            (WORKER, &gen_config::labelled(&self.configs.worker, now)),
            (CREDENTIALS, &self.credentials),
        ] {
            let mut file = create_new_secret(&directory.join(name))?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
        }
        Ok(())
    }

    /// Adds the control planes among `targets` to the endpoints in cortenctl.yaml.
    pub(super) fn add_endpoints(&self, targets: &[Target]) -> anyhow::Result<()> {
        let old = self.context.endpoints.as_slice();
        let added: Vec<String> =
            target::endpoints(targets).into_iter().filter(|endpoint| !old.contains(endpoint)).collect();
        if added.is_empty() {
            return Ok(());
        }
        let file = self.path.join(CREDENTIALS);
        match context::with_endpoints(&documents::read(&file)?, old, &[old, added.as_slice()].concat()) {
            Some(text) => replace_secret(&file, &text).with_context(|| file.display().to_string())?,
            // The file could not be edited automatically, so the user has to add the endpoints.
            None => progress::warn(&format!("add {} to the endpoints in {}", added.join(", "), file.display())),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    #[test]
    fn an_empty_directory_is_filled_in_place_and_only_once() {
        let temporary = tempfile::tempdir().unwrap();
        // A path that ends in `.` cannot be replaced by a rename, so the files must be written in place.
        let path = temporary.path().join(".");
        let line = ["create", "demo", "--control-plane", "192.0.2.1", "--dir", path.to_str().unwrap()];
        let command = MachineFlags::augment_args(Common::augment_args(clap::Command::new("create")));
        let matches = command.try_get_matches_from(line).unwrap();
        let machines = MachineFlags::from_arg_matches(&matches).unwrap();
        let args = Common::from_arg_matches(&matches).unwrap();
        let directory = ClusterDirectory::open_or_generate(&args, &machines, &Settings::default()).unwrap();
        directory.save().unwrap();
        assert!(directory.save().is_err());
        assert_eq!(ClusterDirectory::open(&args).unwrap().credentials, directory.credentials);
    }
}
