//! Upstream's API server takes over our store and flags, and hands them back. Each reads what the other has encrypted
//! and signed, takes the tokens of an outside OpenID provider, and writes the same audit events. It also plays the
//! server of an older level in an upgrade.

mod audit;

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::kms::service::Service;
use super::shell;
use crate::support::packages;
use crate::support::stack::Stack;

/// Run on both servers, with `OWN` replaced by a name for the server.
const WRITE: &str = include_str!("write.txt");
/// Reads what the server `OTHER` has written.
const READ: &str = "
$ kubectl get secret/OTHER configmap/OTHER serviceaccount/OTHER quota/OTHER
$ sh whoami OTHER.token
> system:serviceaccount:default:OTHER
";

pub async fn run(mut stack: Stack) -> Result<()> {
    let Some(upstream) = packages::programs(packages::KUBERNETES)? else { return Ok(()) };
    let modules = packages::python(packages::OPENID_PROVIDER)?;
    let own = stack.components.clone();
    let script = image::workspace_root().join("tests/src/api/handover/openid.py");
    let python = format!("PYTHONPATH='{}' python3 '{}'", modules.display(), script.display());
    let write = |name: &str| WRITE.replace("OWN", name).replace("OPENID", &python);
    let mut provider = start_provider(&stack, &python)?;
    let _plugin = Service::start(&stack.path("kms.sock"))?;
    configure(&mut stack)?;

    stack.replace_api(&own).await?;
    shell::run(&stack, &write("ours"), None)?;
    let ours = audit::events(&stack).await?;
    // Our server stores JSON only.
    stack.api_arguments().push("--storage-media-type=application/json".to_owned());
    stack.replace_api(&upstream).await?;
    shell::run(&stack, &(write("theirs") + &READ.replace("OTHER", "ours")), None).context("upstream's server")?;
    let theirs = audit::events(&stack).await?;
    stack.api_arguments().pop();
    stack.replace_api(&own).await?;
    shell::run(&stack, &READ.replace("OTHER", "theirs"), None)?;
    shell::run(&stack, include_str!("skew.txt"), None)?;
    provider.wait()?;
    audit::compare(&ours, &theirs)
}

/// Starts the provider, which ends when its input is closed.
fn start_provider(stack: &Stack, python: &str) -> Result<Child> {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{python} serve")]).current_dir(stack.path(""));
    let mut provider = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let ready = BufReader::new(provider.stdout.take().context("the provider's output")?).lines().next();
    ensure!(ready.is_some(), "the OpenID provider has not started");
    Ok(provider)
}

fn configure(stack: &mut Stack) -> Result<()> {
    let keys = json!({"keys": [{"name": "one", "secret": "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="}]});
    let endpoint = format!("unix://{}", stack.path("kms.sock").display());
    let resources = [
        ("secrets", json!({"kms": {"apiVersion": "v2", "name": "one", "endpoint": endpoint, "timeout": "30s"}})),
        ("configmaps", json!({"aescbc": keys})),
        ("serviceaccounts", json!({"aesgcm": keys})),
        ("resourcequotas", json!({"secretbox": keys})),
    ]
    .map(|(resource, provider)| json!({"resources": [resource], "providers": [provider, {"identity": {}}]}));
    let encryption =
        json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": resources});
    stack.write("encryption.json", &encryption.to_string())?;
    stack.write("audit.yaml", audit::POLICY)?;
    let server = format!("https://{}", stack.api_address());
    let kubectl = format!("kubectl --kubeconfig /dev/null --server {server} --certificate-authority ca.crt");
    stack.write("whoami", &format!("{kubectl} --token \"$(cat $1)\" auth whoami"))?;
    let files = [
        ("encryption-provider-config", "encryption.json"),
        ("authentication-config", "authentication.json"),
        ("audit-policy-file", "audit.yaml"),
        ("audit-log-path", "audit.log"),
    ]
    .map(|(flag, file)| format!("--{flag}={}", stack.path(file).display()));
    let arguments = stack.api_arguments();
    arguments.extend(files);
    arguments.push(format!("--service-account-issuer={server}"));
    arguments.extend(["--authorization-mode=Node,RBAC", "--service-cluster-ip-range=10.96.0.0/12"].map(str::to_owned));
    Ok(())
}
