//! `cortenctl credentials` creates, renews and revokes users' client certificates for the machine API. The private keys
//! are generated locally, and only a certificate signing request is sent.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use apimachinery::duration;
use machine_api::v1::{
    CredentialsCreateRequest, CredentialsRenewRequest, CredentialsResponse, CredentialsRevokeRequest,
    RevocationsRequest,
};
use pki::{Issued, KeyPair};

use super::{replace_secret, write_secret};
use crate::connect::{self, Client};
use crate::machines::Machines;
use crate::output::{self, Output, Rows};
use crate::{Global, context, listing};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Credentials {
    /// Create a client configuration file with credentials for one user
    ///
    /// The private key is generated on your computer. Only a certificate signing request is sent to the cluster.
    #[command(after_help = crate::help::examples(&["credentials create alice alice.yaml --roles reader"]))]
    Create(Create),
    /// Renew your own key and certificate, keeping the user name, the roles and the length of the validity period
    Renew,
    /// Permanently revoke all certificates with a user name, on all machines
    Revoke {
        /// User name to revoke
        user: String,
    },
    /// List the user names that are revoked on each machine
    Revoked {
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Create {
    /// Name of the user, which appears in the machines' logs
    user: String,
    /// Path of the file to write, which must not exist
    file: PathBuf,
    /// Roles to grant, separated by commas
    #[arg(long, required = true, value_delimiter = ',')]
    roles: Vec<Role>,
    /// Lifetime of the certificate, at most 8760h (365 days)
    #[arg(long, default_value = "2160h", value_parser = duration::parse, value_name = "DURATION")]
    ttl: Duration,
    /// Do not allow the user to renew the certificate
    #[arg(long)]
    no_renewal: bool,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Role {
    /// Full access
    #[value(alias = machine_api::ADMIN)]
    Admin,
    /// Like reader; can also control services, reboot, shut down, pull images and maintain the store
    #[value(alias = machine_api::OPERATOR)]
    Operator,
    /// Read state, health, alerts, events and logs
    #[value(alias = machine_api::READER)]
    Reader,
    /// Take snapshots of the store, and read its members and status
    #[value(alias = machine_api::BACKUP)]
    Backup,
}

impl Role {
    fn group(self) -> &'static str {
        match self {
            Self::Admin => machine_api::ADMIN,
            Self::Operator => machine_api::OPERATOR,
            Self::Reader => machine_api::READER,
            Self::Backup => machine_api::BACKUP,
        }
    }
}

pub(crate) async fn run(args: Credentials, global: &Global) -> anyhow::Result<()> {
    match args {
        Credentials::Create(args) => create(args, global).await,
        Credentials::Renew => renew(global).await,
        Credentials::Revoke { user } => revoke(&user, global).await,
        Credentials::Revoked { output } => listing::print(global, output, &["USER"], revoked).await,
    }
}

async fn create(args: Create, global: &Global) -> anyhow::Result<()> {
    ensure!(!args.file.exists(), "{} already exists", args.file.display());
    let key = KeyPair::generate()?;
    let request = CredentialsCreateRequest {
        csr: pki::csr(&key, &args.user)?,
        user: args.user,
        roles: args.roles.iter().map(|role| role.group().to_owned()).collect(),
        ttl_seconds: args.ttl.as_secs(),
        no_renewal: args.no_renewal,
    };
    let response = connect::control_plane(global).await?.credentials_create(request).await?.into_inner();
    // Render the client configuration file for the new user.
    let text = context::for_another(global, &response.ca, &identity(&response, &key)?)?;
    let overwrite = false;
    write_secret(&args.file, text.as_bytes(), overwrite)?;
    output::text(&format!("{}\n", args.file.display()))
}

async fn renew(global: &Global) -> anyhow::Result<()> {
    let key = KeyPair::generate()?;
    // The CSR needs no name, because the signer sets the certificate's subject.
    let request = CredentialsRenewRequest { csr: pki::csr(&key, "")? };
    let response = connect::control_plane(global).await?.credentials_renew(request).await?.into_inner();
    let (path, text) = context::renewed(global, &response.ca, &identity(&response, &key)?)?;
    replace_secret(&path, &text).with_context(|| path.display().to_string())?;
    output::text(&format!("{}\n", path.display()))
}

/// Pairs the issued certificate with its key, and checks that they match.
fn identity(response: &CredentialsResponse, key: &KeyPair) -> anyhow::Result<Issued> {
    let identity = Issued { cert_pem: response.certificate.clone(), key_pem: key.private_pem().to_owned() };
    identity.checked()?;
    Ok(identity)
}

/// Sends the revocation to every machine directly, so that it does not depend on the connections between them. Machines
/// that cannot be reached learn of the revocation later, provided that a control plane has stored it.
async fn revoke(user: &str, global: &Global) -> anyhow::Result<()> {
    let work = async |_: &str, mut client: Client| {
        let request = CredentialsRevokeRequest { user: user.to_owned() };
        Ok(client.credentials_revoke(request).await?.into_inner().is_shared)
    };
    let action = format!("permanently revoke the user name {user} on all machines, beginning with");
    let (informed, outcome) =
        Machines::find(global).await?.confirm(global, &action).await?.run_concurrently(work).await.split();
    for (node, _) in &informed {
        output::text(&format!("{node}: {user} revoked\n"))?;
    }
    // `is_shared` is true for a control plane, which passes the revocation on to the other machines.
    let has_reached_control_plane = informed.iter().any(|(_, is_shared)| *is_shared);
    if !has_reached_control_plane {
        outcome?;
        anyhow::bail!("no control plane node was reached, so the other machines will not learn of the revocation");
    }
    if let Err(error) = outcome {
        eprintln!("cortenctl: {}; they will learn of it from the control plane", output::one_line(&error));
    }
    Ok(())
}

async fn revoked(mut client: Client) -> anyhow::Result<Rows> {
    // The call streams the list whenever it changes. The first message is the current list.
    let first = client.revocations(RevocationsRequest {}).await?.into_inner().message().await?;
    Ok(first.context("the machine is stopping")?.users.into_iter().map(|user| vec![user]).collect())
}
