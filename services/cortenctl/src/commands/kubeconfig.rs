//! `cortenctl kubeconfig` has a control plane issue a client certificate for Kubernetes, and saves it as a kubeconfig.

use std::path::{Path, PathBuf};
use std::time::Duration;

use apimachinery::duration;
use machine_api::v1::KubeconfigRequest;

use super::write_secret;
use crate::{Global, connect, output};

const ADMIN_TTL: Duration = Duration::from_secs(365 * 24 * 3600);
/// The default lifetime with `--user`. It is short, because Kubernetes cannot revoke a certificate.
const USER_TTL: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, clap::Args)]
pub(crate) struct Kubeconfig {
    /// Path of the file to write, or - for standard output
    #[arg(default_value = "kubeconfig")]
    file: PathBuf,
    /// Overwrite the file if it already exists
    #[arg(short, long)]
    force: bool,
    /// User name in Kubernetes [default: admin, in the group system:masters]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Kubernetes group of the user; can be repeated
    #[arg(long, requires = "user", value_name = "NAME")]
    group: Vec<String>,
    /// Lifetime of the certificate, at most 8760h (365 days) [default: 24h with --user, else 8760h]
    #[arg(long, value_parser = duration::parse, value_name = "DURATION")]
    ttl: Option<Duration>,
}

pub(super) fn for_admin() -> KubeconfigRequest {
    let groups = vec!["system:masters".to_owned()];
    KubeconfigRequest { user: "admin".to_owned(), groups, ttl_seconds: ADMIN_TTL.as_secs() }
}

pub(crate) async fn run(args: Kubeconfig, global: &Global) -> anyhow::Result<()> {
    let mut request = match args.user {
        Some(user) => KubeconfigRequest { user, groups: args.group, ttl_seconds: USER_TTL.as_secs() },
        None => for_admin(),
    };
    if let Some(ttl) = args.ttl {
        request.ttl_seconds = ttl.as_secs();
    }
    let mut client = connect::control_plane(global).await?;
    let text = client.kubeconfig(request).await?.into_inner().kubeconfig;
    if args.file == Path::new("-") {
        return output::send(&text).map(drop);
    }
    write_secret(&args.file, &text, args.force)?;
    println!("{}", args.file.display());
    Ok(())
}
