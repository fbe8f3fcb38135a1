//! Power failure during writes: acknowledged writes survive, pods return, new images are whole, host paths keep
//! their data, and a deleted token stays deleted.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::{Result, anyhow, ensure};
use image::oci;
use qemu::DriverName;
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::boot::upgrade::images::program_in;
use crate::scenarios::boot::upgrade::server;
use crate::scenarios::cluster::joining;
use crate::scenarios::pods::{host_paths, workload};

/// Minimum acknowledged writes before the power is cut.
const ACKNOWLEDGED_MIN: usize = 10;

pub fn run(context: &Context) -> Result<()> {
    host_paths::write(context)?;
    workload::bring_up(context)?;
    let token = joining::first_token(context, context.node())?;
    context.cortenctl(&["token", "delete", &token])?;
    // Only a virtual machine loses what it has not synced.
    let images = if context.cluster.driver == DriverName::Qemu { fresh_images(context)? } else { &[] };
    let acknowledged = write_until_power_loss(context)?;
    println!("  {} writes were acknowledged before the power went", acknowledged.len());
    context.boot_again()?;
    let present = context.get("configmaps -l test=power")?;
    let names: Vec<&str> =
        present["items"].as_array().into_iter().flatten().filter_map(|o| o["metadata"]["name"].as_str()).collect();
    let lost: Vec<&String> = acknowledged.iter().filter(|name| !names.contains(&name.as_str())).collect();
    ensure!(lost.is_empty(), "acknowledged but lost: {lost:?}");
    workload::comes_back(context)?;
    host_paths::read_back(context)?;
    images.iter().try_for_each(|image| runs(context, image))?;
    let tokens = context.cortenctl(&["token", "list"])?;
    ensure!(!tokens.contains(&token), "a deleted token has come back with the control plane");
    context.kubectl("delete configmaps,pods -l test=power --grace-period=1")?;
    workload::take_down(context)
}

/// Imports one image and pulls another. In this order, neither is saved by a sync for the other.
fn fresh_images(context: &Context) -> Result<&'static [&'static str]> {
    const IMPORTED: &str = "corten.local/imported:1";
    const PULLED: &str = "images.invalid/pulled:1";
    let built = &context.artifacts.image;
    let program = context.cluster.folder.join("test-web");
    fs::write(&program, program_in(&fs::read(&built.test_web)?)?)?;
    // Another path makes another layer.
    let archive = |name, path| oci::archive(built.board.arch, &oci::single_binary(name, path, &program, &[]));
    let file = context.cluster.folder.join("imported.tar").display().to_string();
    fs::write(&file, archive(IMPORTED, "/imported")?)?;
    let mirrors = |mirror: Value| {
        let patch = json!({"machine": {"registries": {"mirrors": {"images.invalid": mirror}}}});
        context.cortenctl(&["patch", "-p", &patch.to_string()])
    };
    // An emulated machine on a busy host can exceed the default timeout.
    mirrors(json!({"endpoints": [server::registry(&archive(PULLED, "/pulled")?)?], "dialTimeout": "30s"}))?;
    context.cortenctl(&["images", "import", &file])?;
    context.cortenctl(&["images", "pull", PULLED])?;
    mirrors(Value::Null)?;
    // It must not end before the cut: the unmount of its root would sync the whole disk.
    context.kubectl(&format!("run first-use --labels=test=power --image={IMPORTED} -- sleep"))?;
    context.kubectl("wait --for=condition=Ready pod/first-use --timeout=300s")?;
    Ok(&[IMPORTED, PULLED])
}

fn runs(context: &Context, image: &str) -> Result<()> {
    context.kubectl(&format!("run fresh --image={image} --image-pull-policy=Never --restart=Never -- exit 0"))?;
    let mut status = Value::Null;
    context.eventually("the end of a pod", || {
        status = context.get("pod fresh")?["status"].take();
        ensure!(status["phase"] == "Succeeded" || status["phase"] == "Failed", "{status}");
        Ok(())
    })?;
    ensure!(status["phase"] == "Succeeded", "{image} is damaged: {status}");
    context.kubectl("delete pod fresh").map(drop)
}

/// Cuts the power while a thread writes, and returns the acknowledged writes.
fn write_until_power_loss(context: &Context) -> Result<Vec<String>> {
    let acknowledged = Arc::new(Mutex::new(Vec::new()));
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for number in 0.. {
                let name = format!("power-{number}");
                if stop.load(Ordering::Relaxed) {
                    return;
                }
                match (write(context, &name), acknowledged.lock()) {
                    (Ok(()), Ok(mut list)) => list.push(name),
                    (Err(error), _) => {
                        // Expected once the power is gone; before that, it is why too few writes were acknowledged.
                        println!("  writing ended: {error:#}");
                        return;
                    }
                    (Ok(()), Err(_)) => return,
                }
            }
        });
        let enough = context.eventually("acknowledged writes", || {
            let count = acknowledged.lock().map_err(|_| anyhow!("the writer panicked"))?.len();
            ensure!(count >= ACKNOWLEDGED_MIN, "{count} writes so far");
            Ok(())
        });
        let off = context.driver().power_off(&context.cluster, context.node());
        stop.store(true, Ordering::Relaxed);
        let _ = writer.join();
        enough.and(off)
    })?;
    let list = acknowledged.lock().map(|list| list.clone()).unwrap_or_default();
    Ok(list)
}

fn write(context: &Context, name: &str) -> Result<()> {
    let object =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": {"test": "power"}}});
    context.create_raw("/api/v1/namespaces/default/configmaps", &object.to_string()).map(drop)
}
