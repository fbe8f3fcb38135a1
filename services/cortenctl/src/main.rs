//! `cortenctl`, the command-line tool with which administrators manage machines that run Corten.
//!
//! It talks to each machine's gRPC API, as talosctl does for Talos. Whatever a machine can decide itself must be
//! decided there, not here. The tool must build and run on macOS and Windows too. Start reading at [`Command`]; each
//! subcommand has a module in `commands/`.
#![allow(clippy::disallowed_methods, reason = "a tool may block, since it has no health check and no Lease")]

// This module comes first, so that its macros replace the standard ones in all other modules.
#[macro_use]
mod print;

mod causes;
mod commands;
mod confirm;
mod connect;
mod context;
mod documents;
mod help;
mod labels;
mod listing;
mod machines;
mod names;
mod output;
mod progress;
#[cfg(test)]
mod reference;
mod sleeping_machines;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

/// Manages machines that run Corten.
#[derive(Debug, Parser)]
#[command(name = "cortenctl", version = env!("CORTEN_VERSION"), disable_help_subcommand = true)]
#[command(help_template = help::template())]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

/// Flags shared by all subcommands.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global Options")]
struct Global {
    /// Path to the client configuration file, which holds your credentials [default: $CORTENCONFIG, else
    /// ~/.corten/config]
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Context of the client configuration file to use [default: the current context]
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// Machines to act on, as host names, addresses or address:port, separated by commas. Disruptive commands never
    /// default to more than one machine [default: the context's nodes, else all machines]
    #[arg(short, long, global = true, value_delimiter = ',', value_name = "ADDR")]
    nodes: Vec<String>,
    /// At startup, the host names in `nodes` are replaced by addresses. This maps each such address back to its name,
    /// against which the machine's certificate is checked.
    #[arg(skip)]
    server_names: std::collections::BTreeMap<String, String>,
    /// The text of a cortenctl.yaml that takes the place of the file, so that credentials need not be written to disk.
    #[arg(skip)]
    credentials: Option<String>,
    /// Control plane nodes from which to discover the cluster, separated by commas. The first reachable one is used
    /// [default: the context's endpoints]
    #[arg(short, long, global = true, value_delimiter = ',', value_name = "ADDR")]
    endpoints: Vec<String>,
    /// Do not verify the machine's certificate. Use this for a machine that is in maintenance mode or cannot join the
    /// cluster
    #[arg(short, long, global = true)]
    insecure: bool,
    /// Like --insecure, but accept only the certificate with this fingerprint, which the machine's console shows. For
    /// `cluster` commands, list one fingerprint for each machine, separated by commas
    #[arg(long, global = true, value_name = "HEX")]
    fingerprint: Option<String>,
    /// Do not ask for confirmation before a step that cannot be undone
    #[arg(short, long, global = true)]
    yes: bool,
}

impl Global {
    /// Returns these flags without `-n`, for a call that concerns the whole cluster.
    fn without_nodes(&self) -> Global {
        Global { nodes: Vec::new(), ..self.clone() }
    }

    /// Returns these flags for a step on the members at `nodes`, which the user has confirmed as part of a plan.
    /// Members are always verified, even if `--insecure` was given for the sake of blank machines.
    fn for_members(&self, nodes: Vec<String>) -> Global {
        Global { nodes, insecure: false, fingerprint: None, yes: true, ..self.clone() }
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create, change or restore a whole cluster, from cluster.yaml or from flags
    #[command(subcommand)]
    Cluster(Box<commands::cluster::Cluster>),
    /// Generate configuration files, secrets and keys without contacting a machine
    #[command(subcommand)]
    Gen(commands::gen_config::Gen),
    /// Show the versions of cortenctl and of the machines
    Version(commands::version::Version),
    /// Show a live view of all machines in the terminal
    ///
    /// This command corresponds to `talosctl dashboard`. Use the up and down keys to select a machine, and q to quit.
    /// If the output is not a terminal, the view is printed once. For the web dashboard, use `cortenctl dashboard`.
    #[command(after_help = help::examples(&["top", "top -n worker-1"]))]
    Top,
    /// Run the health checks of the machines and show the reason for each result
    ///
    /// The command exits with an error if a check fails or a machine does not respond.
    #[command(after_help = help::examples(&["health", "health --wait 5m"]))]
    Health(commands::health::Health),
    /// List the alerts that are firing, with a remedy for each
    Alerts(commands::alerts::Alerts),
    /// List, start, stop or restart system services, such as the kubelet
    #[command(alias = "service")]
    Services(commands::services::Services),
    /// Print or search the logs of system services or pods
    ///
    /// The log of a single service is read from each machine directly, which works while Kubernetes is down. Searches,
    /// merged logs and the logs of pods need Kubernetes.
    #[command(after_help = help::examples(&[
        "logs kubelet -n worker-1 --tail 20 --follow",
        "logs --namespace shop --workload deployment/web --since 15m --grep timeout",
    ]))]
    Logs(Box<commands::logs::Logs>),
    /// Print the kernel log
    Dmesg(commands::dmesg::Dmesg),
    /// Stop all services and reboot a machine
    #[command(after_help = help::examples(&["reboot -n worker-1"]))]
    Reboot(commands::power::Reboot),
    /// Stop all services and power off a machine
    Shutdown(commands::power::Shutdown),
    /// Erase a machine's data and configuration, remove it from the cluster and reboot it
    ///
    /// This cannot be undone. You must name the machine with -n. To remove a machine that no longer responds, use
    /// `cortenctl remove-worker` or `cortenctl store remove-member`.
    #[command(after_help = help::examples(&["reset -n worker-1"]))]
    Reset(commands::power::Reset),
    /// Remove a worker node that cannot be reset: revoke its certificates and delete its Node
    RemoveWorker {
        /// Name of the worker's Node
        name: String,
    },
    /// Open the web dashboard in a browser and sign in
    ///
    /// The command gets a one-time sign-in link from a control plane node, prints it and opens it. For a live view in
    /// the terminal, use `cortenctl top`.
    #[command(after_help = help::examples(&["dashboard", "dashboard --print --url https://localhost:10443"]))]
    Dashboard(commands::dashboard::Dashboard),
    /// Download a kubeconfig for the administrator or for another user
    ///
    /// A control plane node issues a new client certificate for the kubeconfig. Kubernetes cannot revoke a certificate,
    /// so keep the lifetime short for other users.
    #[command(after_help = help::examples(&[
        "kubeconfig admin.kubeconfig",
        "kubeconfig alice.kubeconfig --user alice --group developers --ttl 8h",
    ]))]
    Kubeconfig(commands::kubeconfig::Kubeconfig),
    /// Create, renew or revoke users' credentials for the machine API
    #[command(subcommand)]
    Credentials(commands::credentials::Credentials),
    /// List, pull, import or remove container images
    #[command(alias = "image")]
    Images(commands::images::Images),
    /// Apply a configuration file to a machine
    ///
    /// The file replaces the whole configuration of one machine. It is validated before it is sent. To change single
    /// fields, or several machines, use `cortenctl patch`.
    #[command(after_help = help::examples(&[
        "apply-config --insecure -n 192.0.2.10 -f controlplane.yaml",
        "apply-config -n worker-1 -f worker.yaml --mode try --timeout 5m",
    ]))]
    ApplyConfig(commands::apply_config::ApplyConfig),
    /// Start a new cluster on its first control plane node
    ///
    /// Run this command once for each cluster, on one control plane node. The other control plane nodes then join
    /// automatically. `cortenctl cluster create` and `cortenctl cluster apply` include this step.
    #[command(after_help = help::examples(&["bootstrap -n 192.0.2.10"]))]
    Bootstrap,
    /// List all Machine objects, including powered-off servers, with their power state and last operation
    Machines(commands::fleet::Fleet),
    /// List disks and their contents, or repair a mirror (RAID 1)
    Disks(commands::disks::Disks),
    /// Install Corten on a disk of a machine that is in maintenance mode
    ///
    /// A machine is in maintenance mode if it has no configuration yet, for example after it has booted from the ISO
    /// image. The flags must select exactly one disk, or two disks for a mirror. The selected disks are erased.
    /// `cortenctl disks --insecure` lists the disks.
    #[command(after_help = help::examples(&["install --insecure -n 192.0.2.10 --disk /dev/sda"]))]
    Install(commands::install::Install),
    /// Upgrade machines to a signed image, with an automatic rollback on failure
    ///
    /// Each machine has two system slots. The command writes the image to the inactive slot, drains the Node and
    /// reboots the machine. The machine returns to its previous system unless it becomes healthy within
    /// --health-timeout. To resume an interrupted upgrade, run the command again.
    #[command(after_help = help::examples(&[
        "upgrade -n worker-1 --image corten.efi",
        "upgrade --cluster --image corten.efi --dry-run",
    ]))]
    Upgrade(commands::upgrade::Upgrade),
    /// List the objects and settings in the cluster that this release's Kubernetes version would reject
    ///
    /// Run the cortenctl of the release to which you want to upgrade. `cortenctl upgrade` runs the same checks before
    /// it changes the minor version of Kubernetes.
    CheckUpgrade(commands::upgrade::preflight::Preflight),
    /// Return a machine to the system that it ran before its last upgrade
    ///
    /// The command drains the Node and boots the machine's other system slot. Roll back worker nodes before control
    /// plane nodes.
    #[command(after_help = help::examples(&["rollback -n worker-1"]))]
    Rollback(commands::upgrade::Options),
    /// Unlock a machine's encrypted disk with the recovery passphrase
    ///
    /// Use this command if a machine cannot unlock its disk by itself, for example after its TPM was replaced. It
    /// requires --fingerprint or --insecure.
    #[command(after_help = help::examples(&["unlock --insecure -n 192.0.2.10 --passphrase-file passphrase.txt"]))]
    Unlock(commands::unlock::Unlock),
    /// Change fields in the configuration of one or more machines
    ///
    /// The machines are changed one at a time, and each must become healthy before the next one is changed.
    #[command(after_help = help::examples(&[
        "patch -n worker-1 -p 'machine: {kubelet: {extraConfig: {maxPods: 200}}}' --dry-run",
        "patch -n cp-1,cp-2,cp-3 -p @patch.yaml",
    ]))]
    Patch(commands::apply_config::Patch),
    /// Print a machine's configuration, or list devices or driver layers
    #[command(subcommand)]
    Get(commands::get::Get),
    /// Show the details of a device
    #[command(subcommand)]
    Describe(commands::describe::Describe),
    /// Check a machine configuration file without contacting a machine
    ///
    /// Settings that are passed on to services are not checked. `cortenctl apply-config --dry-run` checks those too.
    #[command(after_help = help::examples(&["validate -f controlplane.yaml"]))]
    Validate(commands::validate::Validate),
    /// Show where Corten's gateway would treat Ingress manifests differently from ingress-nginx
    ///
    /// The command reads files and needs no cluster. Use it before you migrate from ingress-nginx.
    #[command(after_help = help::examples(&["check-ingress manifests/"]))]
    CheckIngress(commands::check_ingress::CheckIngress),
    /// Print a shell completion script
    #[command(after_help = help::examples(&["completion bash"]))]
    Completion(commands::completion::Completion),
    /// List processes and their memory usage
    Processes(commands::processes::Processes),
    /// List network interfaces: NICs, bonds, bridges and VLANs
    Links(commands::links::Links),
    /// List mounted filesystems and their usage
    Mounts(commands::mounts::Mounts),
    /// Show memory and swap usage
    Memory(commands::memory::Memory),
    /// List TCP and UDP sockets and their processes
    Netstat(commands::netstat::Netstat),
    /// List BGP sessions with their last errors, or the advertised routes
    Bgp(commands::bgp::Bgp),
    /// List recent machine events, such as service restarts and configuration changes
    ///
    /// These are not Kubernetes Events, which `kubectl get events` lists.
    Events(commands::events::Events),
    /// Capture packets on a network interface, in the pcap format of tcpdump and Wireshark
    #[command(after_help = help::examples(&[
        "pcap -n worker-1 --interface eth0 --port 53 --duration 30s --output dns.pcap",
    ]))]
    Pcap(commands::pcap::Pcap),
    /// Collect the logs and state of all machines in a support bundle
    ///
    /// The secrets in each machine's configuration are removed from every file in the archive.
    #[command(after_help = help::examples(&["support --output support.tar.gz"]))]
    Support(commands::support::Support),
    /// Show how long each stage of the boot took
    BootReport(commands::boot_report::BootReport),
    /// List recent boots and why each one ended
    Boots(commands::boots::Boots),
    /// Show each machine's clock and the state of its NTP synchronization
    Time(commands::time::Time),
    /// Replace the cluster's CAs and its service account key on all machines
    ///
    /// A rotation has three phases: trust, issue and drop. Each phase changes one machine at a time and waits until
    /// that machine is healthy. To resume an interrupted rotation, run the command again with the same secrets file.
    #[command(after_help = help::examples(&["rotate-ca --until trust", "rotate-ca --until drop --dry-run"]))]
    RotateCa(commands::rotate_ca::RotateCa),
    /// Extend the validity of expired CAs, keeping their keys
    ///
    /// A cluster with expired CAs cannot list its machines, so name all of them by address with -n.
    #[command(after_help = help::examples(&["renew-ca -n 192.0.2.10,192.0.2.11"]))]
    RenewCa,
    /// Manage the bootstrap tokens with which worker nodes join the cluster
    #[command(subcommand)]
    Token(commands::token::Token),
    /// Manage the store, which is the cluster's etcd-compatible datastore
    #[command(subcommand)]
    Store(commands::store::Store),
    /// List, back up, restore or move the volumes of PersistentVolumeClaims (PVCs)
    #[command(subcommand, alias = "volume")]
    Volumes(commands::volumes::Volumes),
}

impl Command {
    /// Returns true for the commands that must not be sent to a virtual IP, since any control-plane machine could
    /// be the one that answers there.
    fn is_disruptive(&self) -> bool {
        use Command::{ApplyConfig, Patch, Reboot, Reset, Rollback, Shutdown, Upgrade};
        use commands::store::Store::{Restore, UndoRestore};
        matches!(self, ApplyConfig(_) | Patch(_) | Reboot(_) | Reset(_) | Rollback(_) | Shutdown(_) | Upgrade(_))
            || matches!(self, Self::Store(Restore { .. } | UndoRestore { .. }))
    }
}

/// The exit code for an invalid command line, as in clap.
const USAGE_ERROR: u8 = 2;
/// The exit code with which `cluster diff` reports differences, which a script must be able to tell from an error.
const DRIFT: u8 = 3;

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) if error.kind() == clap::error::ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let _ = error.print();
            return ExitCode::from(USAGE_ERROR);
        }
        Err(error) if error.use_stderr() => {
            // Print only the error itself; the usage text would bury it.
            let text = error.to_string();
            let line = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
            // clap lists missing arguments on indented lines below the first line.
            let missing: Vec<&str> =
                text.lines().skip(1).take_while(|line| line.starts_with("  ")).map(str::trim).collect();
            eprintln!(
                "cortenctl: {line} {}(see --help)",
                missing.iter().map(|argument| format!("{argument} ")).collect::<String>()
            );
            return ExitCode::from(USAGE_ERROR);
        }
        // clap reports `--help` and `--version` as errors.
        Err(help) => {
            let _ = help.print();
            return ExitCode::SUCCESS;
        }
    };
    match run(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cortenctl: {}", output::one_line(&error));
            if error.is::<commands::cluster::Drift>() { ExitCode::from(DRIFT) } else { ExitCode::FAILURE }
        }
    }
}

fn run(mut cli: Cli) -> anyhow::Result<()> {
    cli.global.insecure |= cli.global.fingerprint.is_some();
    connect::install_provider();
    web_client::Egress::use_environment();
    #[cfg(unix)]
    connect::raise_descriptor_limit();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        names::resolve(&mut cli.global).await?;
        if cli.command.is_disruptive() {
            names::refuse_virtual_ip(&cli.global).await?;
        }
        dispatch(cli.command, &cli.global).await
    })
}

async fn dispatch(command: Command, global: &Global) -> anyhow::Result<()> {
    match command {
        Command::Cluster(args) => commands::cluster::run(&args, global).await,
        Command::Gen(gen_config) => commands::gen_config::run(gen_config, global),
        Command::Version(args) => commands::version::run(args, global).await,
        Command::Top => commands::top::run(global).await,
        Command::Dashboard(args) => commands::dashboard::run(args, global).await,
        Command::Health(args) => commands::health::run(args, global).await,
        Command::Alerts(args) => commands::alerts::run(args, global).await,
        Command::Machines(args) => commands::fleet::run(args, global).await,
        Command::Services(args) => commands::services::run(args, global).await,
        Command::Logs(args) => commands::logs::run(*args, global).await,
        Command::Dmesg(args) => commands::dmesg::run(args, global).await,
        Command::Reboot(_) => commands::power::reboot(global).await,
        Command::Shutdown(_) => commands::power::shutdown(global).await,
        Command::RemoveWorker { name } => commands::power::remove_worker(name, global).await,
        Command::Reset(args) => commands::power::reset(&args, global).await,
        Command::Kubeconfig(args) => commands::kubeconfig::run(args, global).await,
        Command::Credentials(args) => commands::credentials::run(args, global).await,
        Command::Images(args) => commands::images::run(args, global).await,
        Command::ApplyConfig(args) => commands::apply_config::run(args, global).await,
        Command::Bootstrap => commands::bootstrap::run(global).await,
        Command::Disks(args) => commands::disks::run(args, global).await,
        Command::Install(args) => commands::install::run(args, global).await,
        Command::Upgrade(args) => commands::upgrade::upgrade(&args, global).await,
        Command::CheckUpgrade(args) => commands::upgrade::preflight::run(&args, global).await,
        Command::Rollback(args) => commands::upgrade::rollback(&args, global).await,
        Command::Unlock(args) => commands::unlock::run(args, global).await,
        Command::Patch(args) => commands::apply_config::patch(args, global).await,
        Command::Get(args) => commands::get::run(args, global).await,
        Command::Describe(args) => commands::describe::run(args, global).await,
        Command::Validate(args) => commands::validate::run(&args),
        Command::CheckIngress(args) => commands::check_ingress::run(&args),
        Command::Completion(args) => commands::completion::run(&args),
        Command::Processes(args) => commands::processes::run(args, global).await,
        Command::Links(args) => commands::links::run(args, global).await,
        Command::Mounts(args) => commands::mounts::run(args, global).await,
        Command::Memory(args) => commands::memory::run(args, global).await,
        Command::Bgp(args) => commands::bgp::run(args, global).await,
        Command::Netstat(args) => commands::netstat::run(args, global).await,
        Command::Events(args) => commands::events::run(args, global).await,
        Command::Pcap(args) => commands::pcap::run(args, global).await,
        Command::Support(args) => commands::support::run(args, global).await,
        Command::BootReport(args) => commands::boot_report::run(args, global).await,
        Command::Boots(args) => commands::boots::run(args, global).await,
        Command::Time(args) => commands::time::run(args, global).await,
        Command::RenewCa => commands::renew_ca::run(global).await,
        Command::RotateCa(args) => commands::rotate_ca::run(args, global).await,
        Command::Token(args) => commands::token::run(args, global).await,
        Command::Store(args) => commands::store::run(args, global).await,
        Command::Volumes(args) => commands::volumes::run(args, global).await,
    }
}
