//! `cortenctl kubeconfig` has a control plane issue a client certificate for Kubernetes, and saves it as a kubeconfig.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use apimachinery::duration;
use machine_api::v1::KubeconfigRequest;

use super::write_secret;
use crate::Global;
use crate::connect;

const ADMIN_TTL: Duration = Duration::from_secs(365 * 24 * 3600);
/// The default lifetime with `--user`. It is short, because Kubernetes cannot revoke a certificate.
const USER_TTL: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, clap::Args)]
pub(crate) struct Kubeconfig {
    /// Path to write to, or `-` for standard output
    #[arg(default_value = "kubeconfig")]
    file: PathBuf,
    /// Overwrite an existing file
    #[arg(short, long)]
    force: bool,
    /// User name in Kubernetes [default: admin, in the group system:masters]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Group of the user; can be repeated
    #[arg(long, requires = "user", value_name = "NAME")]
    group: Vec<String>,
    /// Time until the certificate expires, at most 8760h [default: 24h with --user, else 8760h]
    #[arg(long, value_parser = duration::parse)]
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
        std::io::stdout().write_all(&text)?;
        return Ok(());
    }
    write_secret(&args.file, &text, args.force)?;
    println!("{}", args.file.display());
    Ok(())
}
