//! Representations of objects and collections: lists, pages, tables, metadata only, and protobuf.

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::Method;
use serde_json::Value;

use super::super::session::Reply;
use super::lifecycle::{Lifecycle, version};
use super::{expect_status, text};

const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
const METADATA: &str = "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io";
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// Expects the object and the second, applied one to have the same label.
pub async fn all(lifecycle: &mut Lifecycle<'_>) -> Result<()> {
    lists(lifecycle).await?;
    tables(lifecycle).await?;
    protobuf_round_trip(lifecycle).await
}

async fn get_as(lifecycle: &mut Lifecycle<'_>, path: &str, accept: &str) -> Result<Reply> {
    lifecycle.session.request_with(Method::GET, path, &[("accept", accept)], Bytes::new()).await
}

fn names(list: &Value) -> Vec<&str> {
    list["items"].as_array().into_iter().flatten().filter_map(|item| item["metadata"]["name"].as_str()).collect()
}

async fn lists(lifecycle: &mut Lifecycle<'_>) -> Result<()> {
    let by_label = format!("{}?labelSelector=part%3Dgolden", lifecycle.row.path);
    let list = lifecycle.session.get(&by_label).await?.json();
    ensure!(list["kind"] == format!("{}List", lifecycle.known.kind), "the list's kind: {}", list["kind"]);
    ensure!(list["apiVersion"] == lifecycle.known.group_version.as_str(), "the list's version: {}", list["apiVersion"]);
    ensure!(names(&list).len() == 2, "by label: {:?}", names(&list));
    let by_name = lifecycle
        .session
        .get(&format!("{}?fieldSelector=metadata.name%3D{}", lifecycle.row.path, lifecycle.name))
        .await?
        .json();
    ensure!(names(&by_name) == [lifecycle.name.as_str()], "by name: {:?}", names(&by_name));
    let first = lifecycle.session.get(&format!("{by_label}&limit=1")).await?.json();
    let token = first["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
    ensure!(names(&first).len() == 1 && !token.is_empty(), "the first page: {first}");
    let rest = lifecycle.session.get(&format!("{by_label}&limit=1&continue={token}")).await?.json();
    ensure!(names(&rest).len() == 1 && names(&rest) != names(&first), "the second page: {rest}");
    if let Some(token) = rest["metadata"]["continue"].as_str() {
        // Only non-matching objects remain, which the server finds out on the next page.
        let last = lifecycle.session.get(&format!("{by_label}&limit=1&continue={token}")).await?.json();
        ensure!(names(&last).is_empty() && last["metadata"].get("continue").is_none(), "the third page: {last}");
    }
    ensure!(rest["metadata"]["resourceVersion"] == first["metadata"]["resourceVersion"], "pages of different versions");
    let (everywhere, _) = lifecycle.row.path.split_once("namespaces/default/").unwrap_or((&lifecycle.row.path, ""));
    let plural = lifecycle.row.path.rsplit('/').next().unwrap_or_default();
    let all =
        format!("{}/{plural}?labelSelector=part%3Dgolden", everywhere.trim_end_matches(plural).trim_end_matches('/'));
    let all = lifecycle.session.get(&all).await?.json();
    ensure!(names(&all).len() == 2, "unexpected list across namespaces: {all}");
    Ok(())
}

async fn tables(lifecycle: &mut Lifecycle<'_>) -> Result<()> {
    let object_path = lifecycle.object_path.clone();
    let at = format!("{}?labelSelector=part%3Dgolden", lifecycle.row.path);
    for (path, rows) in [(&object_path, 1), (&at, 2)] {
        let table = get_as(lifecycle, path, TABLE).await?;
        expect_status(&table, 200, "a table")?;
        let table = table.json();
        let columns = table["columnDefinitions"].as_array().map_or(0, Vec::len);
        ensure!(table["kind"] == "Table" && table["apiVersion"] == "meta.k8s.io/v1", "no table: {table}");
        ensure!(table["columnDefinitions"][0]["name"] == "Name" || columns > 1, "unexpected columns in {table}");
        ensure!(table["rows"].as_array().map_or(0, Vec::len) == rows, "unexpected number of rows in {table}");
        for row in table["rows"].as_array().into_iter().flatten() {
            ensure!(row["cells"].as_array().map_or(0, Vec::len) == columns, "expected as many cells as columns: {row}");
            ensure!(row["object"]["kind"] == "PartialObjectMetadata", "expected PartialObjectMetadata in {row}");
        }
    }
    let metadata = get_as(lifecycle, &object_path, METADATA).await?;
    expect_status(&metadata, 200, "its metadata")?;
    let metadata = metadata.json();
    ensure!(
        metadata["kind"] == "PartialObjectMetadata" && metadata["metadata"]["name"] == lifecycle.name.as_str(),
        "{metadata}"
    );
    ensure!(metadata.as_object().is_some_and(|m| m.len() == 3), "more than metadata: {metadata}");
    let list = get_as(lifecycle, &at, METADATA_LIST).await?.json();
    ensure!(list["kind"] == "PartialObjectMetadataList" && names(&list).len() == 2, "{list}");
    expect_status(&get_as(lifecycle, &object_path, "text/html").await?, 406, "an unsupported media type")
}

/// A protobuf round trip changes nothing.
async fn protobuf_round_trip(lifecycle: &mut Lifecycle<'_>) -> Result<()> {
    let object_path = lifecycle.object_path.clone();
    let found = lifecycle.session.get(&object_path).await?;
    let bytes = get_as(lifecycle, &object_path, PROTOBUF).await?;
    expect_status(&bytes, 200, "as protobuf")?;
    ensure!(bytes.body.starts_with(b"k8s\0"), "no protobuf: {}", text(&bytes));
    let again = lifecycle.session.request(Method::PUT, &object_path, PROTOBUF, bytes.body).await?;
    expect_status(&again, 200, "an update in protobuf")?;
    ensure!(version(&again) == version(&found), "a protobuf round trip changed {} to {}", text(&found), text(&again));
    let at = format!("{}?labelSelector=part%3Dgolden", lifecycle.row.path);
    let list = get_as(lifecycle, &at, PROTOBUF).await?;
    ensure!(list.status == 200 && list.body.starts_with(b"k8s\0"), "a list as protobuf: {}", text(&list));
    Ok(())
}
