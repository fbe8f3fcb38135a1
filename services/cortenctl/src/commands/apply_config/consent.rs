//! Asks the user for confirmation before applying a configuration that may erase a disk (`wipe: true`), or that
//! overrides a machine's safety checks (`--force`).

use anyhow::Context as _;
use machine_api::v1::ApplyConfigRequest;
use machine_config::Document;
use serde_json::Value;

use crate::connect::Credentials;
use crate::{Global, confirm};

/// Asks for confirmation if the request may erase a disk or is forced. Before asking, prints the result of a dry run on
/// each affected machine, which names the disk to erase or the check that is overridden.
pub(super) async fn ask(
    global: &Global,
    request: &ApplyConfigRequest,
    targets: &[(String, Credentials)],
) -> anyhow::Result<()> {
    let config = String::from_utf8_lossy(&request.config);
    let may_wipe = mentions_wipe(&config) || request.patches.iter().any(|patch| mentions_wipe(&patch.text));
    if request.dry_run || !(request.force || may_wipe) {
        return Ok(());
    }
    let mut machines = Vec::new();
    for (address, credentials) in targets {
        let mut client = credentials.open(address).await?;
        let preview = client.apply_config(ApplyConfigRequest { dry_run: true, ..request.clone() }).await;
        let preview = preview.with_context(|| format!("no machine was changed: {address}"))?.into_inner();
        // `wipe` only takes effect on a machine that gets its first configuration (`--insecure`), or whose volumes
        // change.
        let wipe_can_take_effect =
            global.insecure || preview.changes.iter().any(|change| change.starts_with("machine.volumes"));
        if request.force || wipe_can_take_effect {
            eprintln!("{}: {}", credentials.display_name(address), crate::output::printable(&preview.message));
            machines.push(confirm::identify(address, &mut client).await?);
        }
    }
    if machines.is_empty() {
        return Ok(());
    }
    let mut effects = Vec::new();
    if may_wipe {
        effects.push("erase the disks that have `wipe`");
    }
    if request.force {
        effects.push("override the safety checks");
    }
    confirm::ask_in_cluster(global, &format!("{} on {}", effects.join(" and "), machines.join(", ")))
}

/// Returns true if a configuration or a patch sets `wipe: true`. To be safe, it also returns true for a text that
/// contains the word `wipe` but cannot be parsed.
pub(crate) fn mentions_wipe(text: &str) -> bool {
    if !text.contains("wipe") {
        return false;
    }
    match Document::read("", text) {
        Ok(document) => sets_wipe(document.tree()),
        Err(_) => true,
    }
}

/// Searches a tree for the field `wipe: true`, or for a JSON patch operation that sets it.
fn sets_wipe(value: &Value) -> bool {
    let is_operation = value["path"].as_str().is_some_and(|path| path.ends_with("/wipe"));
    match value {
        Value::Object(fields) => {
            // A JSON patch operation on the path `.../wipe` has the new setting in its field `value`.
            let field = if is_operation { "value" } else { "wipe" };
            value[field] == true || fields.values().any(sets_wipe)
        }
        Value::Array(items) => items.iter().any(sets_wipe),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn wipe_is_found_in_both_kinds_of_patch() {
        for (text, expected) in [
            ("machine: {install: {wipe: false}} # wipe: true", false),
            ("machine: {volumes: [{wipe: true}]}", true),
            ("[{op: add, path: /machine/volumes/0/wipe, value: true}]", true),
            ("[{op: add, path: /machine/volumes/-, value: {wipe: true}}]", true),
        ] {
            assert_eq!(super::mentions_wipe(text), expected, "{text}");
        }
    }
}
