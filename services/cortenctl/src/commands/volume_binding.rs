//! `cortenctl volumes bind` and `cortenctl volumes undelete` give a claim a volume that is already on a disk.
//!
//! The cluster may know nothing of such a volume, so the machines are asked for the records on their disks. A control
//! plane then picks the volume from those records, and binds it.

use machine_api::v1::{Volume, VolumeBindRequest, VolumeClaim, VolumesRequest};
use storage_api::Record;

use super::volumes::{format_claim, print_progress};
use crate::connect::{self, Client};
use crate::machines::Machines;
use crate::output::{one_line, printable};
use crate::{Global, confirm};

/// The volumes among which [`bind`] searches: all for `volumes bind`, and the deleted ones for `volumes undelete`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Among {
    All,
    Deleted,
}

/// Binds the volume named `volume` to `claim`. If `volume` is `None`, the candidates are the claim's former volumes.
pub(super) async fn bind(
    claim: VolumeClaim,
    volume: Option<String>,
    storage_class: Option<String>,
    among: Among,
    global: &Global,
) -> anyhow::Result<()> {
    let volume = volume.unwrap_or_default();
    let is_candidate = |found: &Volume| {
        if volume.is_empty() { found.claim.as_ref() == Some(&claim) } else { found.name == volume }
    };
    let search = async |_: &str, mut client: Client| {
        let records = client.volume_records(VolumesRequest {}).await?.into_inner();
        // A volume that the user names is also searched among the live (not deleted) volumes. This lets the user resume
        // an interrupted undelete, which has already taken the volume out of the trash.
        let is_live_included = among == Among::All || !volume.is_empty();
        let live = if is_live_included { records.volumes } else { Vec::new() };
        Ok(live.into_iter().chain(records.deleted).filter(is_candidate).collect::<Vec<_>>())
    };
    let (found, outcome) = Machines::find(global).await?.run_concurrently(search).await.split();
    match outcome {
        Err(error) if found.is_empty() => return Err(error),
        Err(error) => eprintln!("cortenctl: not all machines were searched: {}", one_line(&error)),
        Ok(()) => {}
    }
    let candidates: Vec<Volume> = found.into_iter().flat_map(|(_, volumes)| volumes).collect();
    for candidate in &candidates {
        if let Ok(Record { id, replaced_by: Some(successor), .. }) = serde_json::from_str(&candidate.record) {
            eprintln!("cortenctl: {} was later replaced by {}", printable(&id), printable(&successor));
        }
    }
    let which = if volume.is_empty() { "its deleted volume".to_owned() } else { format!("the volume {volume}") };
    confirm::ask_in_cluster(
        global,
        &format!("give {} {which}, in place of any volume that it has now", format_claim(Some(&claim))),
    )?;
    let storage_class = storage_class.unwrap_or_default();
    let request = VolumeBindRequest { claim: Some(claim.clone()), volume, candidates, storage_class };
    let mut client = connect::control_plane(&global.without_nodes()).await?;
    print_progress(&claim, client.volume_bind(request).await?.into_inner()).await
}
