//! `cortenctl rotate-ca` replaces the cluster's CAs and its service account key, which are together called "signers".
//!
//! A rotation has three phases: all machines trust the new signers, then issue from them, then drop the old signers.
//! Each phase patches one machine at a time and waits for it to be healthy. The only state is the file with the new
//! secrets and the machines' configurations, so running the command again continues an interrupted rotation.
//! The file starts with a [`Label`], which records the file's purpose and the signers that the rotation starts from.

mod file;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::ValueEnum as _;
use machine_api::v1::{
    ApplyConfigRequest, ApplyMode, ConfigPatch, GetConfigRequest, HealthCheck, HealthRequest, HealthStatus,
    MachinesRequest, StoreMember, StoreRequest, VersionRequest,
};
use machine_config::{Authority, Document, Label, Purpose, RotationPhase, Secrets};
use pki::{Ca, CertInfo, Issued, KeyPair, Requested, Uses};

use super::{create_new_secret, gen_config};
use crate::causes::{self, LastError};
use crate::connect::{self, Credentials};
use crate::machines::Machines;
use crate::progress::Wait;
use crate::{Global, confirm, context, documents, labels, output, sleeping_machines};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The health checks that a rotation can break.
const CHECKS: [&str; 5] = ["services", "certificates", "membership", "kube-apiserver", "node"];

#[derive(Debug, clap::Args)]
pub(crate) struct RotateCa {
    /// Last phase to run. Earlier phases are completed first
    #[arg(long, value_enum, value_name = "PHASE")]
    until: Phase,
    /// Path to the new secrets, which are generated if the file does not exist
    #[arg(long, default_value = "new-secrets.yaml", value_name = "FILE")]
    secrets: PathBuf,
    /// Replace only these CAs or keys, separated by commas [default: all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "NAME")]
    only: Vec<Signer>,
    /// Accept a secrets file that rotate-ca did not create, such as one from `gen secrets`
    #[arg(long)]
    force: bool,
    /// How long to wait for each machine to become healthy
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = apimachinery::duration::parse)]
    timeout: Duration,
    /// Show what would change, without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum Phase {
    /// Trust the new CAs and keys in addition to the old ones
    Trust,
    /// Issue all certificates and tokens with the new CAs and keys
    Issue,
    /// Stop trusting the old CAs and keys
    Drop,
}

/// A CA or key that a rotation can replace. The variants are in the order of [`Secrets::signers`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Signer {
    /// The CA of the machine API
    Machine,
    /// The CA of Kubernetes
    Kubernetes,
    /// The CA of the store
    Store,
    /// The key that signs service account tokens
    ServiceAccount,
}

impl Phase {
    /// Returns the phase's name, as `--until` takes it.
    fn name(self) -> &'static str {
        match self {
            Phase::Trust => "trust",
            Phase::Issue => "issue",
            Phase::Drop => "drop",
        }
    }

    fn to_rotation_phase(self) -> RotationPhase {
        match self {
            Phase::Trust => RotationPhase::Trust,
            Phase::Issue => RotationPhase::Issue,
            Phase::Drop => RotationPhase::Drop,
        }
    }

    /// Returns what the user has to do after this phase.
    fn advice(self) -> &'static str {
        match self {
            Phase::Trust => {
                "Next: have everyone renew their credentials and kubeconfigs, restart pods that read ca.crt only once, \
                 and run --until issue."
            }
            Phase::Issue => {
                "Next: have everyone renew their credentials and kubeconfigs, replace long-lived tokens, give pods an \
                 hour to refresh theirs, and run --until drop."
            }
            Phase::Drop => {
                "The rotation is complete. Generate the machines' configuration files again from the new secrets."
            }
        }
    }
}

/// A machine of the cluster, with its current configuration.
struct Member {
    address: String,
    name: String,
    document: Document,
    /// `None` on a worker.
    secrets: Option<Secrets>,
}

pub(crate) async fn run(args: RotateCa, global: &Global) -> anyhow::Result<()> {
    ensure!(!global.insecure, "a rotation sends keys, so it cannot be used with --insecure");
    let mut members = members(global).await?;
    let mut credentials = connect::credentials(&context::load(global)?)?;
    let exists = args.secrets.try_exists().with_context(|| args.secrets.display().to_string())?;
    let (new, label) = if exists { read_secrets(&args, &members, global)? } else { new_secrets(&args, &members)? };
    // `Phase::Trust` selects the weakest health check, which tolerates certificates from the previous CA.
    for member in &members {
        wait_until_healthy(member, &credentials, Phase::Trust, args.timeout).await?;
    }
    if !args.dry_run {
        confirm::ask_in_cluster(global, &action(args.until, replaced(&new, label.as_ref()), &members))?;
        if !exists && let Some(label) = label {
            save(&args.secrets, &label.prepend_to(&new.to_yaml()))?;
        }
    }
    for phase in [Phase::Trust, Phase::Issue, Phase::Drop].into_iter().filter(|phase| *phase <= args.until) {
        println!("phase {}{}", phase.name(), if args.dry_run { " (dry run)" } else { "" });
        for member in &mut members {
            let patch = member.document.rotation_patch(&new, phase.to_rotation_phase()).map(|patch| patch.to_string());
            let next = member.document.clone().patch("rotate-ca", patch.as_deref().unwrap_or("{}"))?;
            let changes = machine_config::changes(&member.document, &next);
            let changes: Vec<String> = changes.iter().map(ToString::to_string).collect();
            let summary = if changes.is_empty() { "nothing to change".to_owned() } else { changes.join(", ") };
            println!("  {}: {summary}", output::printable(&member.name));
            member.document = next;
            if !args.dry_run {
                // Check again before each patch, because a member of the store (Corten's etcd) may have failed.
                wait_until_healthy(member, &credentials, Phase::Trust, args.timeout).await?;
                apply(member, &credentials, patch)
                    .await
                    .with_context(|| credentials.display_name(&member.address).to_owned())?;
                wait_until_healthy(member, &credentials, phase, args.timeout).await?;
            }
        }
        if !args.dry_run {
            update_context(global, &new.machine_ca, phase)?;
            credentials = connect::credentials(&context::load(global)?)?;
            if phase == args.until {
                println!("{}", phase.advice());
            }
        }
    }
    Ok(())
}

/// Reads the configuration of every machine. Control planes come first, as workers get their certificates from them.
async fn members(global: &Global) -> anyhow::Result<Vec<Member>> {
    let mut members = Vec::new();
    let mut nodes = None;
    for (address, credentials) in Machines::find(global).await?.targets() {
        let read = async {
            let mut client = credentials.open(&address).await?;
            let name = client.version(VersionRequest {}).await?.into_inner().hostname;
            let text = client.get_config(GetConfigRequest {}).await?.into_inner().running;
            let document = Document::read("config", &text)?;
            let secrets = Secrets::of(document.check()?);
            // Only a control plane has secrets. Ask the first control plane for the list of the cluster's machines.
            if secrets.is_some() && nodes.is_none() {
                nodes = Some(client.machines(MachinesRequest {}).await?.into_inner().machines);
                sleeping_machines::require_none(&mut client).await?;
            }
            anyhow::Ok(Member { address: address.clone(), name, document, secrets })
        };
        members.push(read.await.with_context(|| format!("a rotation needs every machine: {address}"))?);
    }
    let nodes = nodes.context("a rotation needs every machine, but no control plane is among those given")?;
    if let Some(node) = nodes.iter().find(|node| members.iter().all(|member| member.name != node.name)) {
        bail!("a rotation would lock out {}: add {} to -n, or remove it if it is gone", node.name, node.address);
    }
    // `false` sorts first, which puts the control planes before the workers.
    members.sort_by_key(|member| member.secrets.is_none());
    Ok(members)
}

/// Reads an existing file of new secrets, and fails unless it fits this cluster's rotation and the flag `--only`.
fn read_secrets(args: &RotateCa, members: &[Member], global: &Global) -> anyhow::Result<(Secrets, Option<Label>)> {
    let name = args.secrets.display().to_string();
    let text = documents::read(&args.secrets)?;
    let label = Label::find(&text);
    eprintln!("{}", labels::describe(&args.secrets, label.as_ref()));
    let new = Secrets::parse(&name, &text)?;
    let machines: Vec<&Document> = members.iter().map(|member| &member.document).collect();
    let verdict = file::check(&new, label.as_ref(), &machines, args.force);
    if verdict == Err(file::SecretsFileError::AlreadyCompleted) && !args.dry_run {
        // The last run may have been interrupted after the final patch, but before it updated cortenctl.yaml.
        update_context(global, &new.machine_ca, Phase::Drop)?;
    }
    verdict.with_context(|| name.clone())?;
    let matches_only_flag = |replaced: Vec<Signer>| {
        Signer::value_variants().iter().all(|signer| replaced.contains(signer) == args.only.contains(signer))
    };
    let agrees = match replaced(&new, label.as_ref()) {
        _ if args.only.is_empty() => true,
        // `--only` must name exactly the signers that the file replaces.
        Some(signers) => matches_only_flag(signers),
        // The file does not say which signers it replaces. `--force` takes such a file as a whole, which could replace
        // more than `--only` names, so the two flags are rejected together. Without `--force`, `file::check` has
        // accepted the file only because its rotation is already under way, and `--only` is ignored.
        None => !args.force,
    };
    ensure!(
        agrees,
        "{name} was not created for these CAs and keys: leave out --only, or name a new file with --secrets"
    );
    Ok((new, label))
}

/// Lists the signers that a rotation replaces. Returns `None` if `rotate-ca` did not write the file, because only its
/// labels record the previous signers.
fn replaced(new: &Secrets, label: Option<&Label>) -> Option<Vec<Signer>> {
    let label = label?;
    if label.purpose != Purpose::Rotation {
        return None;
    }
    let old = &label.replaces;
    let all = Signer::value_variants().iter().zip(new.signers());
    // A signer is replaced if its digest in the new secrets is not among the digests from before the rotation.
    Some(all.filter(|(_, digest)| !old.contains(digest)).map(|(signer, _)| *signer).collect())
}

/// Describes the rotation for the confirmation prompt.
fn action(until: Phase, signers: Option<Vec<Signer>>, members: &[Member]) -> String {
    let signers = match signers {
        Some(signers) => {
            let values = signers.iter().filter_map(Signer::to_possible_value);
            let names: Vec<String> = values.map(|value| value.get_name().to_owned()).collect();
            format!(" ({})", names.join(", "))
        }
        None => String::new(),
    };
    let machines = members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ");
    match until {
        Phase::Trust => format!("make {machines} trust new CAs{signers}"),
        Phase::Issue => format!("make {machines} sign with new CAs{signers}"),
        Phase::Drop => format!("make {machines} reject all credentials from the old CAs{signers}"),
    }
}

fn save(file: &Path, text: &str) -> anyhow::Result<()> {
    let write = |mut out: std::fs::File| out.write_all(text.as_bytes()).and_then(|()| out.sync_all());
    create_new_secret(file).and_then(write).with_context(|| file.display().to_string())?;
    println!("saved the new secrets in {}", file.display());
    Ok(())
}

/// Generates the secrets for a new rotation. Signers that `--only` leaves out keep their current values.
fn new_secrets(args: &RotateCa, members: &[Member]) -> anyhow::Result<(Secrets, Option<Label>)> {
    let file = args.secrets.display();
    if let Some(member) = members.iter().find(|member| member.document.is_rotating()) {
        bail!("{} is in a rotation, but {file} does not exist: name that rotation's file with --secrets", member.name);
    }
    let mut new = members.iter().find_map(|member| member.secrets.clone()).context("there is no control plane")?;
    let replaces = new.signers().into();
    let fresh = gen_config::new_secrets()?;
    let is_chosen = |signer| args.only.is_empty() || args.only.contains(&signer);
    for (signer, old, fresh) in [
        (Signer::Machine, &mut new.machine_ca, fresh.machine_ca),
        (Signer::Kubernetes, &mut new.cluster_ca, fresh.cluster_ca),
        (Signer::Store, &mut new.etcd_ca, fresh.etcd_ca),
    ] {
        if is_chosen(signer) {
            *old = fresh;
        }
    }
    if is_chosen(Signer::ServiceAccount) {
        new.service_account_key = fresh.service_account_key;
    }
    let cluster = members.iter().find_map(|member| member.document.cluster_identity()).unwrap_or_default();
    let label = Label { replaces, ..gen_config::label(Purpose::Rotation, &cluster.name, &new) };
    Ok((new, Some(label)))
}

/// Applies a patch. Even an empty patch is sent, because the response proves that the patch of an interrupted run has
/// taken effect.
async fn apply(member: &Member, credentials: &Credentials, patch: Option<String>) -> anyhow::Result<()> {
    let patches = vec![ConfigPatch { name: "rotate-ca".to_owned(), text: patch.unwrap_or_else(|| "{}".to_owned()) }];
    let request = ApplyConfigRequest { patches, mode: ApplyMode::NoReboot.into(), ..ApplyConfigRequest::default() };
    credentials.open(&member.address).await?.apply_config(request).await?;
    Ok(())
}

async fn wait_until_healthy(
    member: &Member,
    credentials: &Credentials,
    phase: Phase,
    timeout: Duration,
) -> anyhow::Result<()> {
    let check_health = async || {
        let mut client = credentials.open(&member.address).await?;
        if member.secrets.is_some() {
            require_all_up(&client.store_members(StoreRequest {}).await?.into_inner().members)?;
        }
        let checks = client.health(HealthRequest {}).await?.into_inner().checks;
        anyhow::Ok(causes::require(&checks, |check| blocks_rotation(check, phase))?)
    };
    let name = credentials.display_name(&member.address);
    let deadline = Instant::now() + timeout;
    let wait = Wait::new(&format!("{name}: waiting"));
    let mut last_error = LastError::default();
    while let Err(error) = check_health().await {
        last_error.record(&error);
        ensure!(Instant::now() < deadline, "{name} is not ready (repair the cause and run this again): {last_error}");
        wait.reason(&output::one_line(&error));
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

fn require_all_up(store: &[StoreMember]) -> anyhow::Result<()> {
    match store.iter().find(|member| !member.healthy) {
        Some(StoreMember { id, name, .. }) => {
            bail!("the store's member {id:x} on {name} is down, and a rotation restarts the others: start or remove it")
        }
        None => Ok(()),
    }
}

/// Returns true if the rotation must wait for this health check in this phase.
fn blocks_rotation(check: &HealthCheck, phase: Phase) -> bool {
    match check.status() {
        HealthStatus::Ok => false,
        // The check `certificates` warns while a machine still has certificates from the previous CA. From the phase
        // `Issue` on, the rotation waits until they have been replaced.
        HealthStatus::Warning => check.name == "certificates" && phase >= Phase::Issue,
        HealthStatus::Failed | HealthStatus::Unspecified => CHECKS.contains(&check.name.as_str()),
    }
}

/// Updates the trusted CAs and the client certificate in the user's cortenctl.yaml after the phase `completed`. Even
/// after the first phase all machines trust the new CA, so the client certificate can be reissued from it.
fn update_context(global: &Global, new: &Authority, completed: Phase) -> anyhow::Result<()> {
    let old = context::load(global)?;
    // Trust both the old and the new CA until the last phase is complete.
    let trusted = match completed {
        Phase::Drop => new.cert.clone(),
        _ if old.ca.contains(&new.cert) => old.ca.clone(),
        _ => machine_config::pem_bundle(&new.cert, std::slice::from_ref(&old.ca)),
    };
    let identity = if pki::is_issued_by(&old.crt, &new.cert) {
        Issued { cert_pem: old.crt.clone(), key_pem: old.key }
    } else {
        reissue(&old.crt, new)?
    };
    if trusted != old.ca || identity.cert_pem != old.crt {
        let (path, text) = context::renewed(global, &trusted, &identity)?;
        super::replace_secret(&path, &text).with_context(|| path.display().to_string())?;
        println!("  updated {}", path.display());
    }
    Ok(())
}

/// Issues a certificate with the same name, roles and expiry, for a new key and from another CA.
fn reissue(certificate: &str, ca: &Authority) -> Result<Issued, pki::Error> {
    let CertInfo { common_name, organizations, not_after, .. } = CertInfo::from_pem(certificate)?;
    let key = KeyPair::generate()?;
    let requested = Requested { common_name, organizations, ..Requested::from_pem(&pki::csr(&key, "")?)? };
    let uses = Uses { digital_signature: true, client_auth: true, ..Uses::default() };
    let cert_pem = Ca::from_pem(&ca.cert, &ca.key)?.grant(&requested, uses, not_after)?;
    Ok(Issued { cert_pem, key_pem: key.private_pem().to_owned() })
}
