//! `cortenctl gen upgrade-key` and `cortenctl gen manifest` sign upgrades.
//!
//! A machine installs an OS image or a driver layer (an add-on image with kernel modules) only with a manifest, which
//! states the file's size and SHA-256 and is signed with a key that the machine's configuration trusts.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use machine_config::{ClusterIdentity, Label, Purpose};
use release::{Layer, LayerManifest, MANIFEST_SUFFIX, OCI_LABEL, Release};
use release_signing::SigningKey;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::write_secret;
use crate::{documents, labels, output};

#[derive(Debug, clap::Args)]
pub(crate) struct UpgradeKey {
    /// Path to the private key, which is generated if the file does not exist
    #[arg(long, default_value = "upgrade.key", value_name = "FILE")]
    key: PathBuf,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Manifest {
    /// Path to a driver layer or to the unified kernel image, corten.efi. If you use Secure Boot, sign the image for it
    /// first
    image: PathBuf,
    /// Path to the private key from `gen upgrade-key`
    #[arg(long, default_value = "upgrade.key", value_name = "FILE")]
    key: PathBuf,
    /// Also write the image and its manifest to this OCI archive, which you can copy to a registry
    #[arg(long, value_name = "FILE")]
    oci: Option<PathBuf>,
}

/// Creates the key unless it exists, and prints the configuration patch that makes machines trust it.
pub(crate) fn key(args: &UpgradeKey) -> anyhow::Result<()> {
    if !args.key.exists() {
        let label = Label::new(Purpose::UpgradeKey, ClusterIdentity::default(), jiff::Timestamp::now());
        let overwrite = false;
        write_secret(&args.key, label.prepend_to(&SigningKey::generate()?).as_bytes(), overwrite)?;
        eprintln!("wrote {}; whoever has it can choose the system that your machines run", args.key.display());
    }
    let warning = "# This replaces the list of trusted keys. Add those that still sign your images or layers.";
    let key = read_key(&args.key)?.public_base64();
    output::text(&format!("{warning}\nmachine:\n  upgrade:\n    trustedKeys: [\"{key}\"]\n"))
}

/// Writes the signed manifest beside the image or layer, and optionally both as an OCI archive.
pub(crate) fn manifest(args: &Manifest) -> anyhow::Result<()> {
    let key = read_key(&args.key)?;
    let name = args.image.display().to_string();
    let image = std::fs::read(&args.image).with_context(|| name.clone())?;
    let size = image.len() as u64;
    let sha256 = sha256(&image);
    let (signed, arch, file) = if let Some(layer) = Layer::from_file(&image) {
        let arch = arch::ALL.into_iter().find(|arch| arch.name == layer.architecture);
        (key.sign(&LayerManifest { layer, size, sha256 })?, arch, "corten.layer")
    } else {
        let program = pe::Program::parse(&image).map_err(|error| anyhow!("{name} {error}"))?;
        let os_release = String::from_utf8_lossy(program.section(".osrel").unwrap_or_default());
        let release = Release::from_os_release(&os_release).with_context(|| name.clone())?;
        let arch = arch::ALL.into_iter().find(|arch| arch.efi.machine.to_le_bytes() == program.machine());
        (key.sign(&release::Manifest { release, size, sha256 })?, arch, "corten.efi")
    };
    write(Path::new(&format!("{name}{MANIFEST_SUFFIX}")), signed.as_bytes())?;
    let Some(path) = &args.oci else { return Ok(()) };
    let arch = arch.with_context(|| format!("{name} is for an unknown CPU architecture"))?;
    write(path, &oci_archive(file, &image, &signed, arch.oci)?)
}

fn read_key(path: &Path) -> anyhow::Result<SigningKey> {
    let text = documents::read(path)?;
    labels::print_label(path, &text);
    SigningKey::from_pem(&text).map_err(|error| anyhow!("{} {error}", path.display()))
}

fn write(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    std::fs::write(path, bytes).with_context(|| path.display().to_string())?;
    output::text(&format!("{}\n", path.display()))
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// Builds an OCI image layout whose only layer contains the file, and whose configuration has `signed` as a label.
/// `signed` is the signed upgrade manifest, which is distinct from the OCI manifest that is built here.
fn oci_archive(file: &str, image: &[u8], signed: &str, architecture: &str) -> anyhow::Result<Vec<u8>> {
    let media_type = |kind: &str| format!("application/vnd.oci.image.{kind}");
    let descriptor = |kind: &str, blob: &[u8]| -> Value {
        json!({"mediaType": media_type(kind), "digest": format!("sha256:{}", sha256(blob)), "size": blob.len()})
    };
    let layer = tar_of([(file.to_owned(), image)])?;
    let layer_descriptor = descriptor("layer.v1.tar", &layer);
    let config = serde_json::to_vec(&json!({
        "architecture": architecture,
        "os": "linux",
        "config": {"Labels": {OCI_LABEL: signed}},
        "rootfs": {"type": "layers", "diff_ids": [layer_descriptor["digest"]]},
    }))?;
    let manifest = serde_json::to_vec(&json!({
        "schemaVersion": 2,
        "mediaType": media_type("manifest.v1+json"),
        "config": descriptor("config.v1+json", &config),
        "layers": [layer_descriptor],
    }))?;
    let index = json!({"schemaVersion": 2, "manifests": [descriptor("manifest.v1+json", &manifest)]}).to_string();
    let files = [("oci-layout", r#"{"imageLayoutVersion":"1.0.0"}"#), ("index.json", index.as_str())];
    let blobs = [&config, &manifest, &layer].map(|blob| (format!("blobs/sha256/{}", sha256(blob)), blob.as_slice()));
    tar_of(files.map(|(name, text)| (name.to_owned(), text.as_bytes())).into_iter().chain(blobs))
}

fn tar_of<'a>(files: impl IntoIterator<Item = (String, &'a [u8])>) -> anyhow::Result<Vec<u8>> {
    let mut builder = tar::Builder::new(Vec::new());
    for (path, bytes) in files {
        let mut header = tar::Header::new_ustar();
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(bytes.len() as u64);
        builder.append_data(&mut header, path, bytes)?;
    }
    Ok(builder.into_inner()?)
}
