//! gen config: a new cluster's secrets, machine configurations and administrator's credentials.

use std::path::PathBuf;

use anyhow::{Context as _, anyhow, bail};
use machine_config::{Authority, NewCluster, Secrets};
use pki::{Ca, IssueRequest};

use super::write_secret;
use crate::context;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Gen {
    /// Generate controlplane.yaml, worker.yaml and cortenctl.yaml for a new cluster
    Config(Config),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Config {
    /// Name of the cluster
    name: String,
    /// URL of the API server, as https://host:6443
    endpoint: String,
    /// Directory to write the files to
    #[arg(short, long, default_value = ".", value_name = "DIR")]
    output: PathBuf,
    /// Extra subject alternative names for the machine API and API server certificates
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    additional_sans: Vec<String>,
    /// Disk that machines partition if it is blank, such as /dev/sda
    #[arg(long, value_name = "DEVICE")]
    install_disk: Option<String>,
    /// Overwrite files that already exist
    #[arg(long)]
    force: bool,
}

/// Lifetime of the admin certificate, the same as upstream's.
const ADMIN_DAYS: u32 = 365;

pub(crate) fn run(Gen::Config(args): Gen) -> anyhow::Result<()> {
    let (secrets, machine_ca) = secrets()?;
    let cluster = NewCluster {
        name: args.name.clone(),
        endpoint: args.endpoint.clone(),
        cert_sans: args.additional_sans,
        install_disk: args.install_disk,
    };
    let documents = machine_config::generate(&cluster, &secrets).map_err(|problems| anyhow!("{problems}"))?;
    let endpoint = machine_config::parse("controlplane.yaml", &documents.controlplane)
        .map_err(|p| anyhow!("{p}"))?
        .cluster
        .endpoint
        .host;
    let admin = machine_ca.issue(IssueRequest {
        common_name: "admin".to_owned(),
        organizations: vec![machine_api::ADMIN.to_owned()],
        valid_for_days: ADMIN_DAYS,
        ..IssueRequest::default()
    })?;
    let credentials = context::render(&args.name, &endpoint, machine_ca.cert_pem(), &admin);
    let files = [
        ("controlplane.yaml", documents.controlplane),
        ("worker.yaml", documents.worker),
        ("cortenctl.yaml", credentials),
    ];
    std::fs::create_dir_all(&args.output).with_context(|| args.output.display().to_string())?;
    // Check all files first, to avoid mixing the files of two clusters.
    if let Some((name, _)) = files.iter().find(|(name, _)| !args.force && args.output.join(name).exists()) {
        bail!("{} already exists (use --force to overwrite it)", args.output.join(name).display());
    }
    for (name, content) in files {
        let path = args.output.join(name);
        write_secret(&path, content.as_bytes(), args.force)?;
        println!("{}", path.display());
    }
    Ok(())
}

fn secrets() -> anyhow::Result<(Secrets, Ca)> {
    let (machine, cluster, etcd) = (Ca::generate("corten")?, Ca::generate("kubernetes")?, Ca::generate("etcd")?);
    let authority = |ca: &Ca| Authority { cert: ca.cert_pem().to_owned(), key: ca.key_pem().to_owned() };
    let secrets = Secrets {
        machine_ca: authority(&machine),
        cluster_ca: authority(&cluster),
        etcd_ca: authority(&etcd),
        service_account_key: pki::service_account_key()?.private_pem().to_owned(),
        encryption_key: rand::random(),
        token: pki::bootstrap_token(),
    };
    Ok((secrets, machine))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generates_three_files_without_overwriting() {
        let dir = tempfile::tempdir().unwrap();
        let args = |name: &str, force| {
            Gen::Config(Config {
                name: name.into(),
                endpoint: "https://10.0.2.15:6443".into(),
                output: dir.path().into(),
                additional_sans: vec!["127.0.0.1".into()],
                install_disk: None,
                force,
            })
        };
        run(args("demo", false)).unwrap();
        let text = std::fs::read_to_string(dir.path().join("controlplane.yaml")).unwrap();
        let config = machine_config::parse("c", &text).unwrap();
        let machine_config::Role::ControlPlane(keys) = &config.role else { panic!("not a control plane") };
        Ca::from_pem(&config.machine.ca_cert, &keys.machine_ca_key).unwrap();
        #[cfg(unix)]
        for entry in std::fs::read_dir(dir.path()).unwrap().flatten() {
            use std::os::unix::fs::PermissionsExt as _;
            assert_eq!(entry.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{:?}", entry.path());
        }
        assert!(run(args("demo", false)).unwrap_err().to_string().contains("already exists"));
        run(args("demo", true)).unwrap();
        assert_eq!(run(args("De mo", true)).unwrap_err().to_string(), "name: \"De mo\" is not a DNS name");
    }
}
