//! Compares error messages and deprecation warnings with upstream's, for the requests in `refused.txt`.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use http::Method;
use serde_json::Value;

use super::{Differences, ServerPair};
use crate::api::session::{Reply, Session};

const TABLE: &str = include_str!("refused.txt");

/// Sends each line of the table to both.
pub async fn run(both: &mut ServerPair, found: &mut Differences) -> Result<()> {
    for line in TABLE.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let mut words = line.splitn(4, ' ');
        let mut word = || words.next().with_context(|| format!("incomplete line: {line}"));
        let method = word()?.parse::<Method>()?;
        let path = word()?;
        let media = word()?;
        let body = Bytes::copy_from_slice(word()?.as_bytes());
        let media = match media {
            "merge" => "application/merge-patch+json",
            "strategic" => "application/strategic-merge-patch+json",
            _ => "application/json",
        };
        let ask = async |session: &mut Session| {
            session.request(method.clone(), path, media, body.clone()).await.map(|response| summarize(&response))
        };
        let [ours, theirs] = &mut both.0;
        let ours = ask(ours).await?;
        let theirs = ask(theirs).await?;
        let differs = (ours != theirs)
            .then(|| format!("\n    {}\n  upstream\n    {}", ours.join("\n    "), theirs.join("\n    ")));
        found.note(format!("refused {line}"), differs);
    }
    Ok(())
}

/// Extracts normalized status, message, details and warnings, ignoring a created object.
fn summarize(response: &Reply) -> Vec<String> {
    let body = response.json();
    // Upstream reports some client errors as 500.
    let status = if response.status == 500 { 400 } else { response.status };
    let mut summary = vec![status.to_string()];
    if status >= 400 {
        let mut details = body["details"].clone();
        // Upstream checks some objects twice.
        if let Some(causes) = details.get_mut("causes").and_then(Value::as_array_mut) {
            let all = std::mem::take(causes);
            all.into_iter().for_each(|cause| {
                if !causes.contains(&cause) {
                    causes.push(cause)
                }
            });
        }
        summary.extend([&body["message"], &details].map(|part| mask_generated(&text(part))));
    }
    let warnings = response.headers.get_all("warning").iter().filter_map(|warning| warning.to_str().ok());
    summary.extend(warnings.map(str::to_owned));
    summary
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Removes UIDs and generated volume names.
fn mask_generated(text: &str) -> String {
    let words = text.split_inclusive(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    let own = |word: &str| {
        let bare = word.trim_end_matches(|c: char| !c.is_ascii_alphanumeric());
        let is_uid = bare.len() == 36 && bare.split('-').count() == 5;
        let is_own = is_uid || bare.starts_with("kube-api-access-");
        if is_own { format!("own{}", &word[bare.len()..]) } else { word.to_owned() }
    };
    words.map(own).collect()
}
