//! Scheduled snapshots appear in a directory and in buckets of rclone and MinIO, are pruned, and can be restored.
//! `cortenctl store backup` adds snapshots outside the schedule.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pki::{Ca, IssueRequest, Usage};
use qemu::drivers::namespace::{BRIDGE_ADDRESS, segment};
use qemu::up;
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::config::apply::{contains, refused};
use crate::scenarios::operations::inspect;
use crate::support::{openssl, packages};

const CLUSTER: &str = "e2esnapshots";
const LIMIT: Duration = Duration::from_secs(60);
const PORT: u16 = 9000;
const ACCESS_KEY: &str = "access-key-of-the-test";
const SECRET_KEY: &str = "secret-key-of-the-test";
/// Old files that are not this cluster's snapshots. The first is from a lost cluster of the same name.
const FOREIGN: [&str; 3] = [
    "e2esnapshots-20200101T000000Z.snapshot",
    "e2esnapshots-2-20200101T000000Z.snapshot",
    "e2esnapshots-20200101T000000Z.snapshot.kept",
];

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs on a separate cluster. Without micromamba, it leaves out the buckets.
pub fn run(context: &Context) -> Result<()> {
    let programs = packages::programs(&["rclone=1.73.3"])?;
    let minio = packages::programs(&["minio-server=2025.01.20.14.49.07"])?;
    context.on_cluster(CLUSTER, 1.into(), |context| {
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        context.kubectl("create configmap before --from-literal=state=kept")?;
        let mut folders = vec![context.cluster.folder.join(format!("{}.var/backups/store", context.node().name))];
        let mut section = json!({"schedule": "@every 1s", "retention": 2, "directory": "/var/backups/store"});
        let mut server = None;
        if let Some(programs) = programs {
            folders.push(context.cluster.folder.join("s3/backups/some/folder"));
            let (started, settings) = serve(context, &programs.join("rclone"))?;
            (server, section["s3"]) = (Some(started), settings);
        }
        for folder in &folders {
            fs::create_dir_all(folder)?;
            FOREIGN.iter().try_for_each(|name| fs::write(folder.join(name), "foreign"))?;
        }
        patch(context, &section)?;
        folders.iter().try_for_each(|folder| appear_and_expire(context, folder))?;
        patch(context, &json!({"schedule": "@yearly", "retention": 1}))?;
        let files: Vec<PathBuf> = folders.iter().map(|folder| the_last_one(context, folder)).collect::<Result<_>>()?;
        let requested = on_demand(context, &folders)?;
        if server.is_some() {
            wrong_credentials(context)?;
        }
        requested.iter().try_for_each(|file| restore(context, file, "recent"))?;
        files.iter().try_for_each(|file| restore(context, file, "before"))?;
        minio.as_ref().map_or(Ok(()), |programs| with_minio(context, &programs.join("minio")))
    })
}

/// Uses a MinIO whose certificate is its own authority, as `openssl req -x509` and MinIO's certgen make it.
fn with_minio(context: &Context, minio: &Path) -> Result<()> {
    image::ensure_tools(&[image::Tool::new("curl", "curl")])?;
    let folder = context.cluster.folder.join("minio");
    fs::create_dir_all(folder.join("data/backups"))?;
    let words = format!("basicConstraints=critical,CA:TRUE subjectAltName=IP:{BRIDGE_ADDRESS}");
    let certificate = openssl::issue(&folder, "public", None, &words)?;
    fs::rename(folder.join("public.key"), folder.join("private.key"))?;
    let address = format!("{BRIDGE_ADDRESS}:{}", PORT + 1);
    let mut command = Command::new(minio);
    command.args(["server", "--quiet", "--address", &address, "--certs-dir", ".", "data"]).current_dir(&folder);
    command.envs([("MINIO_ROOT_USER", ACCESS_KEY), ("MINIO_ROOT_PASSWORD", SECRET_KEY)]).env("HOME", &folder);
    command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off"), ("MINIO_CI_CD", "1")]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(fs::File::create(folder.join("log"))?);
    let _server = Server(linux::netns::run_in(&segment(&context.cluster), || command.spawn())?.context("minio")?);
    let curl = |name: &str, action: [&str; 2]| {
        let mut curl = Command::new("curl");
        curl.args(["-sSfk", "--noproxy", "*", "--max-time", "30", "-u", &format!("{ACCESS_KEY}:{SECRET_KEY}")]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        curl.args(action).arg(format!("https://{address}/backups/some/folder/{name}")).current_dir(&folder);
        let output = linux::netns::run_in(&segment(&context.cluster), || curl.output())??;
        ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
        anyhow::Ok(())
    };
    context.within(LIMIT, "MinIO", || FOREIGN.iter().try_for_each(|name| curl(name, ["-T", "public.crt"])))?;

    let ca = STANDARD.encode(certificate);
    let s3 = json!({"endpoint": format!("https://{address}"), "secretKey": SECRET_KEY, "ca": ca});
    patch(context, &json!({"schedule": "@every 1s", "retention": 2, "s3": s3}))?;
    // MinIO keeps each object in a directory of its name.
    let objects = folder.join("data/backups/some/folder");
    appear_and_expire(context, &objects)?;
    patch(context, &json!({"schedule": "@yearly", "directory": null}))?;
    let fetched = folder.join("fetched");
    context.within(LIMIT, "a download", || {
        let name = own(&objects)?.pop_last().context("no snapshot")?;
        curl(&name, ["-o", "newest"])?;
        context.cortenctl(&["store", "fetch", &name, "-o", &fetched.display().to_string()]).map(drop)
    })?;
    ensure!(fs::read(fetched)? == fs::read(folder.join("newest"))?, "cortenctl and curl fetch different bytes");
    restore(context, &folder.join("newest"), "before")
}

/// Starts an S3 server with a private CA, and returns the settings for it.
fn serve(context: &Context, rclone: &Path) -> Result<(Server, Value)> {
    let folder = &context.cluster.folder;
    let ca = Ca::generate("s3")?;
    let request = IssueRequest { common_name: "s3".into(), valid_for_days: 1, ..IssueRequest::default() };
    let issued = ca.issue(IssueRequest { ips: vec![BRIDGE_ADDRESS.into()], usage: Usage::Server, ..request })?;
    fs::write(folder.join("s3.crt"), &issued.cert_pem)?;
    fs::write(folder.join("s3.key"), &issued.key_pem)?;
    fs::create_dir_all(folder.join("s3/backups/some/folder"))?;
    let mut command = Command::new(rclone);
    // The scenario also changes the files directly, so rclone may cache the directories only briefly.
    command.args(["serve", "s3", "s3", "--config=", "--cert=s3.crt", "--key=s3.key", "--dir-cache-time=100ms"]);
    command.args([format!("--addr={BRIDGE_ADDRESS}:{PORT}"), format!("--auth-key={ACCESS_KEY},{SECRET_KEY}")]);
    command.current_dir(folder).stdin(Stdio::null()).stderr(fs::File::create(folder.join("s3.log"))?);
    let child = linux::netns::run_in(&segment(&context.cluster), || command.spawn())?.context("rclone")?;
    let settings = json!({
        "endpoint": format!("https://{BRIDGE_ADDRESS}:{PORT}"),
        "bucket": "backups",
        "prefix": "some/folder",
        "accessKey": ACCESS_KEY,
        "secretKey": SECRET_KEY,
        "ca": STANDARD.encode(ca.cert_pem()),
    });
    Ok((Server(child), settings))
}

fn patch(context: &Context, section: &Value) -> Result<()> {
    let answer = context.cortenctl(&["patch", "--patch", &json!({"cluster": {"snapshots": section}}).to_string()])?;
    ensure!(!answer.contains("restarts: kube"), "a service restarts: {answer}");
    Ok(())
}

/// Lists the cluster's snapshots, and fails if a foreign file is gone.
fn own(folder: &Path) -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(folder)? {
        names.insert(entry?.file_name().to_string_lossy().into_owned());
    }
    ensure!(FOREIGN.iter().all(|name| names.remove(*name)), "a foreign file is gone from {}", folder.display());
    names.retain(|name| name.ends_with(".snapshot"));
    Ok(names)
}

fn appear_and_expire(context: &Context, folder: &Path) -> Result<()> {
    let mut seen = BTreeSet::new();
    context.within(LIMIT, "four snapshots, of which the last two are left", || {
        let left = own(folder)?;
        seen.extend(left.iter().cloned());
        let are_newest = left.iter().rev().eq(seen.iter().rev().take(2));
        ensure!(seen.len() >= 4 && are_newest, "of {seen:?}, {left:?} are left; {}", verdict(context));
        Ok(())
    })?;
    println!("  snapshots appear and expire in {}", folder.display());
    Ok(())
}

/// Waits until `health` names the only snapshot that is left as the newest.
fn the_last_one(context: &Context, folder: &Path) -> Result<PathBuf> {
    let mut name = String::new();
    context.within(LIMIT, "a single snapshot", || {
        let mut left = own(folder)?;
        ensure!(left.len() == 1, "{left:?} are left; {}", verdict(context));
        name = left.pop_first().unwrap_or_default();
        let time = name.trim_start_matches(CLUSTER).trim_start_matches('-').trim_end_matches(".snapshot");
        contains(&verdict(context), &format!("newest from {}", time.parse::<jiff::Timestamp>()?))
    })?;
    Ok(folder.join(name))
}

/// Saves two snapshots in quick succession while none is due, and returns the first one in each folder.
fn on_demand(context: &Context, folders: &[PathBuf]) -> Result<Vec<PathBuf>> {
    // The scheduled snapshots must stay for the later steps.
    patch(context, &json!({"retention": 10}))?;
    context.kubectl("create configmap recent --from-literal=state=kept")?;
    let said = [context.cortenctl(&["store", "backup"])?, context.cortenctl(&["store", "backup"])?];
    let mut files = Vec::new();
    for folder in folders {
        let names: Vec<String> = own(folder)?.into_iter().collect();
        ensure!(names.len() == 3, "{} has {names:?} after {said:?}", folder.display());
        contains(&said[0], &names[1])?;
        contains(&said[1], &names[2])?;
        let time = names[2].trim_start_matches(CLUSTER).trim_start_matches('-').trim_end_matches(".snapshot");
        let newest = format!("newest from {}", time.parse::<jiff::Timestamp>()?);
        context.within(LIMIT, "the new time in health", || contains(&verdict(context), &newest))?;
        files.push(folder.join(&names[1]));
    }
    println!("  store backup saves a snapshot in every destination");
    Ok(files)
}

fn wrong_credentials(context: &Context) -> Result<()> {
    patch(context, &json!({"s3": {"secretKey": "another-secret-key"}}))?;
    context.within(LIMIT, "a warning about the credentials", || {
        let line = verdict(context);
        contains(&line, "Warning").and(contains(&line, "SignatureDoesNotMatch"))?;
        contains(&context.cortenctl(&["events"])?, "SignatureDoesNotMatch")
    })?;
    refused(context.cortenctl(&["store", "backup"]), "SignatureDoesNotMatch")?;
    inspect::support(context)?;
    println!("  wrong credentials are named in health and events, and a support bundle has none");
    Ok(())
}

fn verdict(context: &Context) -> String {
    context.health_check(context.node(), "snapshots")
}

/// Deletes the ConfigMap `name`, and expects the snapshot to bring it back.
fn restore(context: &Context, file: &Path, name: &str) -> Result<()> {
    let delete = format!("delete configmap {name} --request-timeout=5s");
    let get = format!("get configmap {name} -o jsonpath={{.data.state}} --request-timeout=5s");
    context.within(LIMIT, "a write", || context.kubectl(&delete).map(drop))?;
    context.cortenctl(&["store", "restore", &file.display().to_string()])?;
    context.within(LIMIT, "the state of the snapshot", || contains(&context.kubectl(&get)?, "kept"))?;
    println!("  {} restores", file.display());
    Ok(())
}
