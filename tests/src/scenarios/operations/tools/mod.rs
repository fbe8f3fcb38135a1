//! Outside tools read the files that Corten writes, and make files that people bring. `session.txt` has the commands.

use anyhow::Result;
use image::Tool;

use crate::api::shell;
use crate::context::Context;
use crate::support::packages;

const TOOLS: &[Tool] =
    &[Tool::new("etcd", "etcd-server"), Tool::new("etcdctl", "etcd-client"), Tool::new("pip3", "python3-pip")];
const PYTHON: [&str; 3] = ["spdx-tools==0.8.5", "jsonschema==4.26.0", "grpcio-tools==1.86.0"];

pub fn run(context: &Context) -> Result<()> {
    image::ensure_tools(TOOLS)?;
    let Some(upstream) = packages::programs(packages::KUBERNETES)? else { return Ok(()) };
    let Some(others) = packages::programs(&["talosctl=1.12.6", "syft=1.44.0"])? else { return Ok(()) };
    let modules = PYTHON.iter().map(|package| packages::python(package));
    let modules = std::env::join_paths(modules.collect::<Result<Vec<_>>>()?)?;
    let ours = context.artifacts.cortenctl().with_file_name("");
    let programs = format!("{}:{}:{}", ours.display(), others.display(), std::env::var("PATH")?);
    let variables = [
        ("PATH", programs.into()),
        ("PYTHONPATH", modules.into()),
        ("CORTENCONFIG", context.cluster.machine_credentials()),
        ("KUBECONFIG", context.cluster.kubeconfig()),
        ("SBOM", context.artifacts.image.sbom.clone()),
        ("SOURCE", image::workspace_root().to_owned()),
        ("UPSTREAM", upstream),
    ];
    shell::run_in(tempfile::tempdir()?.path(), include_str!("session.txt"), &variables)
}
