//! `cortenctl gen` generates files without contacting a machine: a cluster's secrets, its machine configurations, the
//! administrator's credentials, and the configuration's JSON Schema.
//!
//! A file with secrets begins with a [`Label`], a comment that names its cluster and its age. Commands check the label,
//! so that the files of different clusters are not mixed up.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use machine_config::subnets::{Choice, Observed, SubnetList, choose, overlaps, site_networks};
use machine_config::{Authority, ClusterIdentity, Document, Label, NewCluster, Purpose, Secrets};
use pki::{Ca, IssueRequest};

use super::cluster::patched;
use super::{gen_addon, gen_manifest, gen_recovery_file, subnets, write_secret};
use crate::{Global, confirm, context, documents, labels, output, progress};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Gen {
    /// Generate controlplane.yaml, worker.yaml and cortenctl.yaml for a cluster
    ///
    /// The first two files are machine configurations, and the third holds the administrator's credentials. New secrets
    /// are generated unless you pass --with-secrets. Keep the files private.
    #[command(after_help = crate::help::examples(&[
        "gen config demo https://192.0.2.10:6443 -o demo",
        "gen config demo https://192.0.2.10:6443 --with-secrets secrets.yaml --config-patch @patch.yaml",
    ]))]
    Config(Config),
    /// Generate a file with a cluster's CAs and keys
    #[command(after_help = crate::help::examples(&["gen secrets --cluster demo -o secrets.yaml"]))]
    Secrets(SecretsFile),
    /// Generate the recovery file for `cluster restore`, and print the patch that enables configuration backups
    RecoveryFile(gen_recovery_file::Args),
    /// Print the JSON Schema of the machine configuration, or of cluster.yaml
    Schema {
        /// Print the schema of cluster.yaml instead of that of the machine configuration
        #[arg(long)]
        cluster: bool,
    },
    /// Generate an unsigned UEFI addon with a configuration's kernel arguments, which you then sign for Secure Boot
    Addon(gen_addon::Addon),
    /// Generate a key for signing upgrades, and print the patch that makes machines trust it
    UpgradeKey(gen_manifest::UpgradeKey),
    /// Generate the signed manifest that machines require before they install an image or a driver layer
    Manifest(gen_manifest::Manifest),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Config {
    /// Name of the cluster
    name: String,
    /// URL of the Kubernetes API server, as https://HOST:6443
    endpoint: String,
    /// Directory to write the files to
    #[arg(short, long, default_value = ".", value_name = "DIR")]
    output: PathBuf,
    /// Extra subject alternative names for the certificates of the machine API and the API server, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    additional_sans: Vec<String>,
    /// Disk that each machine partitions if the disk is blank, such as /dev/sda
    #[arg(long, value_name = "DEVICE")]
    install_disk: Option<String>,
    /// Use the secrets in this file from `gen secrets` instead of generating new ones; - reads standard input
    #[arg(long, value_name = "FILE")]
    with_secrets: Option<PathBuf>,
    #[command(flatten)]
    patches: Patches,
    /// User name of the administrator in cortenctl.yaml
    #[arg(long, default_value = "admin", value_name = "NAME")]
    user: String,
    /// Files to generate, separated by commas
    #[arg(short = 't', long, value_delimiter = ',', default_value = "controlplane,worker,cortenctl")]
    output_types: Vec<OutputType>,
    /// Overwrite files that already exist
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
pub(super) struct Patches {
    /// Patch for the configuration of all machines, inline or as @FILE; can be repeated
    #[arg(long, value_name = "PATCH")]
    pub(super) config_patch: Vec<String>,
    /// Patch for control plane nodes only, inline or as @FILE; can be repeated
    #[arg(long, value_name = "PATCH")]
    pub(super) config_patch_control_plane: Vec<String>,
    /// Patch for worker nodes only, inline or as @FILE; can be repeated
    #[arg(long, value_name = "PATCH")]
    pub(super) config_patch_worker: Vec<String>,
}

impl Patches {
    /// Returns the patches for a worker or for a control plane, in the order in which they are applied.
    pub(super) fn of_role(&self, is_worker: bool) -> Vec<String> {
        let of_role = if is_worker { &self.config_patch_worker } else { &self.config_patch_control_plane };
        [self.config_patch.as_slice(), of_role].concat()
    }

    /// Lists the fields that the patches for a worker or for a control plane name, as JSON pointers.
    pub(super) fn fields(&self, is_worker: bool) -> anyhow::Result<Vec<String>> {
        Ok(documents::patches(&self.of_role(is_worker))?
            .iter()
            .flat_map(|patch| patched::fields(&patch.text))
            .collect())
    }

    /// Returns the lists of subnets that no patch sets.
    pub(super) fn unset_subnets(&self) -> anyhow::Result<Vec<SubnetList>> {
        Ok(subnets::unset(&[self.fields(false)?, self.fields(true)?].concat()))
    }
}

/// The machine configurations of a cluster.
pub(super) struct Configs {
    pub(super) controlplane: Document,
    pub(super) worker: Document,
}

impl Configs {
    pub(super) fn generate(cluster: &NewCluster, secrets: &Secrets, patches: &Patches) -> anyhow::Result<Self> {
        let generated = machine_config::generate(cluster, secrets)?;
        let patched = |file, text| {
            let patches = documents::patches(&patches.of_role(file == WORKER))?;
            documents::checked(Document::read(file, text)?, &patches)
        };
        Ok(Self {
            controlplane: patched(CONTROLPLANE, &generated.controlplane)?,
            worker: patched(WORKER, &generated.worker)?,
        })
    }

    pub(super) fn patch(self, name: &str, text: &str) -> anyhow::Result<Self> {
        Ok(Self { controlplane: self.controlplane.patch(name, text)?, worker: self.worker.patch(name, text)? })
    }

    pub(super) fn with_subnets(self, choices: &[Choice]) -> anyhow::Result<Self> {
        // Even an empty patch would remove the comments.
        if choices.is_empty() { Ok(self) } else { self.patch("the chosen subnets", &Choice::patch(choices)) }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum OutputType {
    /// controlplane.yaml, the configuration of control plane nodes
    Controlplane,
    /// worker.yaml, the configuration of worker nodes
    Worker,
    /// cortenctl.yaml, the administrator's credentials
    Cortenctl,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SecretsFile {
    /// File to write the secrets to, or - for standard output
    #[arg(short, long, default_value = "secrets.yaml", value_name = "FILE")]
    output: PathBuf,
    /// Extract the secrets of an existing cluster from this control plane configuration instead of generating new ones
    #[arg(long, value_name = "FILE")]
    from_controlplane_config: Option<PathBuf>,
    /// Name of the cluster, which is recorded in the new file
    #[arg(long, value_name = "NAME", conflicts_with = "from_controlplane_config")]
    cluster: Option<String>,
    /// Overwrite the file if it already exists
    #[arg(long)]
    force: bool,
}

pub(super) const CONTROLPLANE: &str = "controlplane.yaml";
pub(super) const WORKER: &str = "worker.yaml";
pub(super) const CREDENTIALS: &str = "cortenctl.yaml";

/// Lifetime of the admin certificate, the same as in kubeadm.
const ADMIN_DAYS: u32 = 365;

pub(crate) fn run(command: Gen, global: &Global) -> anyhow::Result<()> {
    match command {
        Gen::Config(args) => config(&args, global),
        Gen::Secrets(args) => secrets_file(&args, global),
        Gen::RecoveryFile(args) => gen_recovery_file::run(&args),
        Gen::Addon(args) => gen_addon::run(&args),
        Gen::UpgradeKey(args) => gen_manifest::key(&args),
        Gen::Manifest(args) => gen_manifest::manifest(&args),
        Gen::Schema { cluster: true } => output::text(&format!("{:#}\n", machine_config::cluster_file_schema())),
        Gen::Schema { cluster: false } => output::text(&format!("{:#}\n", machine_config::json_schema())),
    }
}

fn config(args: &Config, global: &Global) -> anyhow::Result<()> {
    let (secrets, created) = match &args.with_secrets {
        Some(file) => read_secrets(file, &args.name, global)?,
        None => (new_secrets()?, Timestamp::now()),
    };
    let cluster = NewCluster {
        name: args.name.clone(),
        endpoint: args.endpoint.clone(),
        cert_sans: args.additional_sans.clone(),
        install_disk: args.install_disk.clone(),
    };
    let Configs { controlplane, worker } = settle_subnets(Configs::generate(&cluster, &secrets, &args.patches)?, args)?;
    // A patch may have changed the cluster's name or endpoint.
    let patched = controlplane.check()?.cluster;
    let credentials = credentials(&patched.name, &[patched.endpoint.host], &secrets.machine_ca, &args.user)?;
    let mut files = vec![
        (OutputType::Controlplane, args.output.join(CONTROLPLANE), labelled(&controlplane, created)),
        (OutputType::Worker, args.output.join(WORKER), labelled(&worker, created)),
        (OutputType::Cortenctl, args.output.join(CREDENTIALS), credentials),
    ];
    files.retain(|(kind, ..)| args.output_types.contains(kind));
    std::fs::create_dir_all(&args.output).with_context(|| args.output.display().to_string())?;
    // Check all files first, to avoid mixing the files of two clusters.
    if !args.force
        && let Some((_, path, _)) = files.iter().find(|(_, path, _)| path.exists())
    {
        bail!("{} already exists (use --force to overwrite it)", path.display());
    }
    confirm_overwriting(files.iter().map(|(_, path, _)| path.as_path()), &secrets, global)?;
    for (_, path, content) in files {
        write_secret(&path, content.as_bytes(), args.force)?;
        println!("{}", path.display());
    }
    Ok(())
}

/// Compares the subnets with the addresses in the configurations, replaces defaults that are in use, and refuses other
/// overlaps. Existing secrets may belong to a running cluster, whose subnets must stay, so they only cause a warning.
fn settle_subnets(mut configs: Configs, args: &Config) -> anyhow::Result<Configs> {
    let checked = |configs: &Configs| anyhow::Ok([configs.controlplane.check()?, configs.worker.check()?]);
    let (is_new, unobserved) = (args.with_secrets.is_none(), Observed::default());
    if is_new {
        let draft = checked(&configs)?;
        let site: Vec<_> = draft.iter().flat_map(|config| site_networks(config, &unobserved)).collect();
        // Only the machines could tell that they have no IPv4.
        let is_ipv6_only = false;
        let choices = choose(&draft[0].cluster, &args.patches.unset_subnets()?, &site, is_ipv6_only)?;
        choices.iter().for_each(|choice| progress::warn(&format!("the configurations {choice}")));
        configs = configs.with_subnets(&choices)?;
    }
    let found: Vec<_> = checked(&configs)?.iter().flat_map(|config| overlaps(config, &unobserved)).collect();
    if !found.is_empty() {
        ensure!(!is_new, "{}: set free subnets in the patches", subnets::describe(&found));
        progress::warn(&format!("{}: for a new cluster, set free subnets with a patch", subnets::describe(&found)));
    }
    Ok(configs)
}

/// Returns the text of a configuration file, with a label that says when its secrets were `created`.
pub(super) fn labelled(document: &Document, created: Timestamp) -> String {
    let cluster = document.cluster_identity().unwrap_or_default();
    Label::new(Purpose::Configuration, cluster, created).prepend_to(document.text())
}

/// Renders a cortenctl.yaml with a new admin certificate.
pub(super) fn credentials(
    cluster: &str,
    endpoints: &[String],
    machine_ca: &Authority,
    user: &str,
) -> anyhow::Result<String> {
    let admin = Ca::from_pem(&machine_ca.cert, &machine_ca.key)?.issue(IssueRequest {
        common_name: user.to_owned(),
        organizations: vec![machine_api::ADMIN.to_owned()],
        valid_for_days: ADMIN_DAYS,
        ..IssueRequest::default()
    })?;
    Ok(context::render(cluster, endpoints, &machine_ca.cert, &admin))
}

/// Reads a file of secrets, and returns them with their creation time. If the secrets belong to another cluster, asks
/// for confirmation first.
fn read_secrets(file: &Path, cluster: &str, global: &Global) -> anyhow::Result<(Secrets, Timestamp)> {
    let text = documents::read_or_stdin(file)?;
    let label = labels::print_label(file, &text);
    let secrets = Secrets::parse(&file.display().to_string(), &text)?;
    let owner = label.as_ref().map_or("", |label| label.cluster.name.as_str());
    if !owner.is_empty() && owner != cluster {
        confirm::ask(global, &format!("give cluster {cluster} the CAs and keys of cluster {owner}"))?;
    }
    let created = creation_time(&secrets, label)?;
    Ok((secrets, created))
}

/// Returns the creation time of secrets: from their file's label or, if there is no label, from their CA certificate.
fn creation_time(secrets: &Secrets, label: Option<Label>) -> anyhow::Result<Timestamp> {
    match label.and_then(|label| label.created.parse().ok()) {
        Some(time) => Ok(time),
        None => Ok(Timestamp::from_second(pki::CertInfo::from_pem(&secrets.cluster_ca.cert)?.not_before)?),
    }
}

/// Returns the label for secrets that were generated just now.
pub(super) fn label(purpose: Purpose, cluster: &str, secrets: &Secrets) -> Label {
    let identity = ClusterIdentity::new(cluster, &secrets.cluster_ca.cert, secrets.encryption.as_ref());
    Label::new(purpose, identity, Timestamp::now())
}

/// Asks before overwriting files that contain a different machine CA, since they may be the only credentials for their
/// cluster.
pub(super) fn confirm_overwriting<'a>(
    files: impl IntoIterator<Item = &'a Path>,
    secrets: &Secrets,
    global: &Global,
) -> anyhow::Result<()> {
    // Every kind of generated file contains the CA certificate in base64, so a text search finds it without parsing the
    // file.
    let ca = STANDARD.encode(&secrets.machine_ca.cert);
    let mut foreign = Vec::new();
    for file in files.into_iter().filter(|file| file.is_file()) {
        let text = documents::read(file)?;
        if !text.is_empty() && !text.contains(&ca) {
            labels::print_label(file, &text);
            foreign.push(file.display().to_string());
        }
    }
    if foreign.is_empty() {
        return Ok(());
    }
    confirm::ask(global, &format!("overwrite the other keys in {}", foreign.join(", ")))
}

fn secrets_file(args: &SecretsFile, global: &Global) -> anyhow::Result<()> {
    let (label, secrets) = if let Some(file) = &args.from_controlplane_config {
        let document = documents::load(file, &[])?;
        let config = document.check()?;
        let cluster = config.cluster_identity();
        let secrets = Secrets::of(config)
            .with_context(|| format!("{}: a worker's configuration holds no keys", file.display()))?;
        (Label::new(Purpose::Secrets, cluster, creation_time(&secrets, Label::find(document.text()))?), secrets)
    } else {
        let secrets = new_secrets()?;
        (label(Purpose::Secrets, args.cluster.as_deref().unwrap_or_default(), &secrets), secrets)
    };
    if documents::is_pipe(&args.output) {
        return output::text(&label.prepend_to(&secrets.to_yaml()));
    }
    if args.force {
        confirm_overwriting([args.output.as_path()], &secrets, global)?;
    }
    write_secret(&args.output, label.prepend_to(&secrets.to_yaml()).as_bytes(), args.force)?;
    println!("{}", args.output.display());
    Ok(())
}

pub(super) fn new_secrets() -> anyhow::Result<Secrets> {
    let authority =
        |name| Ca::generate(name).map(|ca| Authority { cert: ca.cert_pem().to_owned(), key: ca.key_pem().to_owned() });
    Ok(Secrets {
        machine_ca: authority("corten")?,
        cluster_ca: authority("kubernetes")?,
        etcd_ca: authority("etcd")?,
        service_account_key: pki::service_account_key()?.private_pem().to_owned(),
        encryption: Some(Secrets::encryption_with(&rand::random())),
        token: pki::bootstrap_token(),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::{Cli, Command};

    /// Runs `cortenctl gen`; the words are separated by single spaces.
    fn generate(words: &str) -> anyhow::Result<()> {
        let cli = Cli::try_parse_from(["cortenctl", "gen"].into_iter().chain(words.split(' ')))?;
        let Command::Gen(command) = cli.command else { panic!("another command") };
        run(command, &cli.global)
    }

    #[test]
    fn secrets_of_an_existing_cluster_reproduce_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().display();
        let read = |name| std::fs::read_to_string(dir.path().join(name)).unwrap();
        let config = "config demo https://h:6443 --config-patch-worker {\"machine\":{\"certSANs\":[\"w.example\"]}}";
        generate(&format!("{config} -o {at}/a")).unwrap();
        generate(&format!("secrets --from-controlplane-config {at}/a/controlplane.yaml -o {at}/s")).unwrap();
        generate(&format!("{config} --with-secrets {at}/s -t controlplane,cortenctl -o {at}/b")).unwrap();
        assert_eq!(read("a/controlplane.yaml"), read("b/controlplane.yaml"));
        // Each run issues a new admin certificate.
        assert_ne!(read("a/cortenctl.yaml"), read("b/cortenctl.yaml"));
        assert!(!dir.path().join("b/worker.yaml").exists());
        assert!(read("a/worker.yaml").contains("w.example") && !read("a/controlplane.yaml").contains("w.example"));
        let worker = generate(&format!("secrets --from-controlplane-config {at}/a/worker.yaml -o {at}/t"));
        assert!(worker.unwrap_err().to_string().ends_with("a worker's configuration holds no keys"));
    }

    #[test]
    fn only_a_new_cluster_gets_subnets_that_avoid_its_endpoint() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().display();
        let subnets_in = |file: &str| {
            let config = machine_config::parse("c", &std::fs::read_to_string(dir.path().join(file)).unwrap()).unwrap();
            format!("{:?} {:?}", config.cluster.pod_subnets, config.cluster.service_subnets)
        };
        let config = |rest: String| generate(&format!("config demo https://10.100.0.7:6443 {rest}"));
        config(format!("-o {at}/a")).unwrap();
        assert_eq!(["a/controlplane.yaml", "a/worker.yaml"].map(subnets_in), ["[10.244.0.0/16] [172.24.0.0/16]"; 2]);
        generate(&format!("secrets -o {at}/s")).unwrap();
        config(format!("-o {at}/b --with-secrets {at}/s")).unwrap();
        assert_eq!(subnets_in("b/worker.yaml"), "[10.244.0.0/16] [10.96.0.0/12]");
        let explicit = r#"{"cluster":{"network":{"serviceSubnets":["10.96.0.0/12"]}}}"#;
        let error = config(format!("-o {at}/c --config-patch {explicit}")).unwrap_err().to_string();
        assert!(error.contains("serviceSubnets: 10.96.0.0/12 overlaps 10.100.0.7 (cluster.endpoint)"), "{error}");
        assert!(!dir.path().join("c").exists());
    }

    #[test]
    fn generates_three_files_without_overwriting() {
        let dir = tempfile::tempdir().unwrap();
        let config =
            |rest: &str| generate(&format!("config -o {} {rest} https://10.0.2.15:6443", dir.path().display()));
        config("demo").unwrap();
        let text = std::fs::read_to_string(dir.path().join("controlplane.yaml")).unwrap();
        let parsed = machine_config::parse("c", &text).unwrap();
        let machine_config::Role::ControlPlane(keys) = &parsed.role else { panic!("not a control plane") };
        Ca::from_pem(&parsed.machine.ca_cert, &keys.machine_ca_key).unwrap();
        #[cfg(unix)]
        for entry in std::fs::read_dir(dir.path()).unwrap().flatten() {
            use std::os::unix::fs::PermissionsExt as _;
            assert_eq!(entry.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{:?}", entry.path());
        }
        assert!(config("demo").unwrap_err().to_string().contains("already exists"));
        // This run generates new keys, so `--yes` has to confirm that the old keys are overwritten.
        config("--force --yes demo").unwrap();
        assert_eq!(config("--force Demo").unwrap_err().to_string(), "name: \"Demo\" is not a DNS name");
    }
}
