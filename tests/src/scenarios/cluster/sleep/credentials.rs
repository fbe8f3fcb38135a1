//! Does to a sleeping worker's credentials what a year would do.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pki::{Ca, CertInfo, Requested, Uses};
use serde_json::Value;

use super::lab::Lab;

const DAY: i64 = 24 * 3600;

pub fn folder(lab: &Lab<'_>) -> PathBuf {
    lab.context.cluster.folder.join(format!("{}.var/lib/corten/pki", lab.worker.name))
}

/// Replaces each certificate on its disk by one from the same CA that ended yesterday.
pub fn expire(lab: &Lab<'_>) -> Result<()> {
    let config: Value = serde_json::from_slice(&fs::read(lab.context.cluster.machine_config(lab.context.node()))?)?;
    let pem = |text: &Value| anyhow::Ok(String::from_utf8(STANDARD.decode(text.as_str().context("no CA")?)?)?);
    for entry in fs::read_dir(folder(lab))? {
        let path = entry?.path();
        if path.extension().is_none_or(|it| it != "crt") || path.ends_with("ca.crt") {
            continue;
        }
        let ca = &config[if path.ends_with("machine.crt") { "machine" } else { "cluster" }]["ca"];
        let ca = Ca::from_pem(&pem(&ca["crt"])?, &pem(&ca["key"])?)?;
        let CertInfo { common_name, organizations, dns_names, ips, public_key_info, .. } =
            CertInfo::from_pem(&fs::read_to_string(&path)?)?;
        let same = Requested { common_name, organizations, dns_names, ips, public_key_info, ..Requested::default() };
        let uses = Uses { digital_signature: true, key_encipherment: false, client_auth: true, server_auth: true };
        fs::write(&path, ca.grant_between(&same, uses, pki::now() - 366 * DAY, pki::now() - DAY)?)?;
    }
    Ok(())
}

pub fn delete_token(lab: &Lab<'_>) -> Result<()> {
    let words = "delete secrets -n kube-system --field-selector type=bootstrap.kubernetes.io/token";
    crate::scenarios::config::apply::contains(&lab.context.kubectl(words)?, "deleted")
}
