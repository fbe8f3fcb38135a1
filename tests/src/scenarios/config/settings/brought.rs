//! A cluster runs with authorities and keys from openssl, and the kubelet's port judges clients as the API server does.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use qemu::drivers::namespace::segment;
use serde_json::{Value, json};

use crate::context::Context;
use crate::support::openssl;

/// Makes the files, and returns a patch for the machine's first configuration.
pub fn settings(context: &Context) -> Result<Value> {
    let folder = &context.cluster.folder;
    openssl::issue(folder, "company", None, "/DC=com/DC=example key=rsa:2048 basicConstraints=CA:TRUE")?;
    openssl::issue(folder, "old-root", None, "")?;
    openssl::issue(folder, "user", Some("old-root"), "/CN=jo/O=system:masters")?;
    openssl::issue(folder, "foreign", None, "/CN=jo/O=system:masters")?;
    openssl::run(folder, "ecparam -genkey -name secp384r1 -out tokens.key")?;
    let file = |name: &str| fs::read(folder.join(name)).map(|pem| STANDARD.encode(pem));
    Ok(json!({
        "cluster": {
            "acceptedCAs": [{"crt": file("old-root.crt")?}],
            "etcd": {"ca": {"crt": file("company.crt")?, "key": file("company.key")?}},
            "serviceAccount": {"key": file("tokens.key")?},
        },
    }))
}

pub fn kubelet_port(context: &Context) -> Result<()> {
    image::ensure_tools(&[image::Tool::new("curl", "curl")])?;
    let token = format!("--oauth2-bearer {}", context.kubectl("create token default")?);
    let cases = [("user", "", "200"), ("foreign", "", "401"), ("foreign", &token, "403")];
    for (name, more, expected) in cases {
        let flags = format!("-sk --noproxy * -m 30 -o answer -w %{{http_code}} -E {name}.crt --key {name}.key {more}");
        let mut curl = Command::new("curl");
        curl.args(flags.split_whitespace()).arg(format!("https://{}:10250/pods", context.node().address));
        curl.current_dir(&context.cluster.folder);
        let status = String::from_utf8(linux::netns::run_in(&segment(&context.cluster), || curl.output())??.stdout)?;
        ensure!(status == expected, "the kubelet answers {name} with {status}, not {expected}");
    }
    Ok(())
}
