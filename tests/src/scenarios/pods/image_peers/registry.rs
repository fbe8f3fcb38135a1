//! Debian's docker-registry on the cluster's bridge, with images of random content.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read as _;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};
use image::Tool;
use pki::{Ca, IssueRequest, Usage};
use qemu::drivers::namespace::{self, BRIDGE_ADDRESS};
use qemu::kubectl::output;
use serde_json::json;

use crate::context::Context;

pub const HOST: &str = "registry.test";

/// A running registry, which stops when it is dropped.
pub struct Registry<'a> {
    context: &'a Context,
    port: u16,
    server: Child,
}

/// An image with one layer, whose entry point is the test program.
pub struct Image {
    pub by_tag: String,
    pub by_digest: String,
    pub repository: String,
    /// The digest of the layer.
    pub layer: String,
    pub size: u64,
    archive: PathBuf,
}

impl<'a> Registry<'a> {
    /// Starts a registry. If there are `users`, only they are admitted, each with the password `right`.
    pub fn start(context: &'a Context, ca: &Ca, port: u16, users: &[&str]) -> Result<Self> {
        image::ensure_tools(&[Tool::new("skopeo", "skopeo"), Tool::new("htpasswd", "apache2-utils")])?;
        let program = crate::support::packages::debian("docker-registry")?.join("usr/bin/docker-registry");
        let file = |extension: &str, text: &str| -> Result<PathBuf> {
            let path = storage(context, port).with_extension(extension);
            fs::write(&path, text)?;
            Ok(path)
        };
        let own = ca.issue(IssueRequest {
            common_name: "registry".into(),
            dns_names: vec![HOST.to_owned()],
            usage: Usage::Server,
            valid_for_days: 1,
            ..IssueRequest::default()
        })?;
        let tls = json!({"certificate": file("crt", &own.cert_pem)?, "key": file("key", &own.key_pem)?});
        let mut config = json!({
            "version": "0.1", "http": {"addr": format!("{BRIDGE_ADDRESS}:{port}"), "tls": tls},
            "storage": {"filesystem": {"rootdirectory": storage(context, port)}},
        });
        if !users.is_empty() {
            let lines = users.iter().map(|user| output(Command::new("htpasswd").args(["-nbB", user, "right"])));
            let path = file("htpasswd", &lines.collect::<Result<Vec<_>>>()?.join("\n"))?;
            config["auth"] = json!({"htpasswd": {"realm": "test", "path": path}});
        }
        let mut command = Command::new(program);
        command.arg("serve").arg(file("json", &config.to_string())?).stdout(Stdio::null()).stderr(Stdio::null());
        linux::netns::run_in(&namespace::segment(&context.cluster), || {
            let registry = Registry { context, port, server: command.spawn()? };
            context.eventually("the registry", || Ok(TcpStream::connect((BRIDGE_ADDRESS, port)).map(drop)?))?;
            Ok(registry)
        })?
    }

    /// Pushes a new image as `PATH:v1`, with this many megabytes of random data.
    pub fn push(&self, path: &str, megabytes: usize) -> Result<Image> {
        let mut random = vec![0; megabytes * 1_000_000];
        aws_lc_rs::rand::fill(&mut random).ok().context("no random numbers")?;
        let (_, test_layer) = layer(&fs::read(&self.context.artifacts.image.test_web)?)?;
        let program = entries(&test_layer)?.remove("test-web").context("the test image lacks its program")?;
        let files = [("test-web".to_owned(), 0o755, program), ("random".to_owned(), 0o644, random)];
        let bytes = image::oci::of_files(arch::NATIVE, "localhost/random:v1", "/test-web", &["exit", "0"], &files)?;
        let (layer, content) = layer(&bytes)?;
        let archive = self.context.cluster.folder.join(format!("{}.tar", path.replace('/', "-")));
        fs::write(&archive, bytes)?;
        self.upload(path, archive, layer, content.len() as u64)
    }

    /// Pushes the manifest of another registry's image, which then names a layer that this registry lacks.
    pub fn push_without_layer(&self, path: &str, image: &Image) -> Result<Image> {
        let copy = self.upload(path, image.archive.clone(), image.layer.clone(), image.size)?;
        let hex = copy.layer.trim_start_matches("sha256:");
        let blobs = storage(self.context, self.port).join("docker/registry/v2/blobs/sha256");
        fs::remove_dir_all(blobs.join(&hex[..2]).join(hex))?;
        Ok(copy)
    }

    fn upload(&self, path: &str, archive: PathBuf, layer: String, size: u64) -> Result<Image> {
        let digest_file = archive.with_extension("digest");
        let mut skopeo = Command::new("skopeo");
        skopeo.env("NO_PROXY", "*").args(["--insecure-policy", "copy", "--preserve-digests"]);
        skopeo.args(["--dest-tls-verify=false", "--dest-creds=user:right", "--digestfile"]).arg(&digest_file);
        skopeo.arg(format!("oci-archive:{}", archive.display()));
        skopeo.arg(format!("docker://{BRIDGE_ADDRESS}:{}/{path}:v1", self.port));
        linux::netns::run_in(&namespace::segment(&self.context.cluster), || output(&mut skopeo))??;
        let repository = format!("{HOST}:{}/{path}", self.port);
        let by_digest = format!("{repository}@{}", fs::read_to_string(digest_file)?.trim());
        Ok(Image { by_tag: format!("{repository}:v1"), by_digest, repository, layer, size, archive })
    }

    /// Runs `work`, and returns the number of bytes that the registry has written meanwhile, including its log.
    pub fn bytes_sent_during(&self, work: impl FnOnce() -> Result<()>) -> Result<u64> {
        let written = || -> Result<u64> {
            let counters = fs::read_to_string(format!("/proc/{}/io", self.server.id()))?;
            Ok(counters.lines().find_map(|line| line.strip_prefix("wchar: ")).context("no wchar")?.parse()?)
        };
        let before = written()?;
        work()?;
        Ok(written()? - before)
    }
}

impl Drop for Registry<'_> {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

fn storage(context: &Context, port: u16) -> PathBuf {
    context.cluster.folder.join(format!("registry-{port}"))
}

/// Returns the digest and the content of the largest blob in an OCI archive.
fn layer(archive: &[u8]) -> Result<(String, Vec<u8>)> {
    let (path, content) = entries(archive)?.into_iter().max_by_key(|(_, content)| content.len()).context("no blob")?;
    Ok((path.replace("blobs/sha256/", "sha256:"), content))
}

fn entries(archive: &[u8]) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in tar::Archive::new(archive).entries()? {
        let (mut entry, mut content) = (entry?, Vec::new());
        entry.read_to_end(&mut content)?;
        files.insert(entry.path()?.display().to_string(), content);
    }
    Ok(files)
}
