//! The ways back to a cluster's data.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use sha2::{Digest as _, Sha256};

use super::lab::{LIMIT, Lab};
use crate::scenarios::config::apply::contains;

/// The other cluster has never had a section `cluster.snapshots`.
pub fn scheduled(lab: &Lab<'_>) -> Result<()> {
    let fetch = |words: &str| lab.context.within(LIMIT, "a scheduled snapshot", || lab.run(words).map(drop));
    fetch("--config $OTHER/cortenctl.yaml store fetch -o default.snapshot")?;
    lab.refuses("-n $FIRST store restore default.snapshot", "holds a snapshot of cluster e2e (")?;
    fetch("store fetch")?;

    lab.run("-n $FIRST services stop store")?;
    let listed = lab.run("-n $FIRST store backups")?;
    let name = listed.split_whitespace().find(|word| word.ends_with(".snapshot")).context("none is listed")?;
    let stored = lab.file("$FIRST.var/backups/store").join(name);
    let mut bytes = fs::read(&stored)?;
    lab.run(&format!("store fetch {name} -o fetched.snapshot"))?;
    ensure!(fs::read(lab.file("fetched.snapshot"))? == bytes, "the fetched snapshot differs");
    bytes[0] ^= 1;
    fs::write(stored, bytes)?;
    lab.refuses(&format!("store fetch {name} -o damaged.snapshot"), "is damaged")?;
    lab.run("-n $FIRST services start store").map(drop)
}

/// The client is killed while the machine replaces the data. Even the last write before that comes back.
pub fn foreign(lab: &Lab<'_>) -> Result<()> {
    lab.context.kubectl("create configmap latest")?;
    let is_unpacking = || Ok(lab.file("$FIRST.var/lib/store.restored/member").exists().into());
    lab.interrupt("-n $FIRST store restore other.snapshot --force --yes", is_unpacking)?;
    loses_latest(lab)?;
    lab.run("-n $FIRST store undo-restore --yes")?;
    has_latest(lab)
}

/// It is restored twice, so the data from before has to be named.
pub fn unlabelled(lab: &Lab<'_>) -> Result<()> {
    let labelled = fs::read(lab.file("own.snapshot"))?;
    // Without the two blocks of the label, and the digest.
    let archive = &labelled[1024..labelled.len() - 32];
    fs::write(lab.file("old.snapshot"), [archive, &Sha256::digest(archive)[..]].concat())?;
    let restore = || lab.run("-n $FIRST store restore old.snapshot --yes");
    let said = restore()?;
    contains(&said, "does not name its cluster")?;
    restore()?;
    loses_latest(lab)?;
    let advice = said.split('`').find_map(|part| part.strip_prefix("cortenctl ")).context("no way back is named")?;
    lab.run(&format!("-n $FIRST {advice} --yes"))?;
    has_latest(lab)
}

const GET_LATEST: &str = "get configmap latest --request-timeout=5s";

fn loses_latest(lab: &Lab<'_>) -> Result<()> {
    let look = || contains(&lab.context.kubectl_fails(GET_LATEST)?, "NotFound");
    lab.context.within(LIMIT, "the data of the snapshot", look).map(drop)
}

fn has_latest(lab: &Lab<'_>) -> Result<()> {
    lab.context.within(LIMIT, "the previous data", || lab.context.kubectl(GET_LATEST).map(drop)).map(drop)
}
