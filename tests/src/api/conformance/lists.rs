//! Paginated lists, including expired continue tokens, and unsupported response formats.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use client::Resource;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::Method;
use serde_json::{Value, json};
use tokio::time::{Duration, interval};

use super::fixture::Fixture;
use super::{Test, table};

pub const TESTS: &[Test] = table! {
    "[sig-api-machinery] Servers with support for API chunking should support continue listing from the last key if the original version has been compacted away, though the list is inconsistent [Slow]" => expired_continue_token(),
    "[sig-api-machinery] Servers with support for API chunking should return chunks of results for list calls" => pagination(),
    "[sig-api-machinery] Servers with support for Table transformation should return a 406 for a backend which does not implement metadata" => table_not_acceptable(),
};

const TEMPLATES: Resource = Resource::new("", "v1", "podtemplates", "PodTemplate", true);
const COUNT: usize = 400;
/// Maximum requests in flight.
const CONCURRENCY: usize = 20;
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Reads pages one after the other.
struct Pages<'a> {
    fixture: &'a Fixture,
    limit: usize,
    /// Number of items seen, which determines the next expected name.
    found: usize,
    version: Value,
    token: String,
}

impl<'a> Pages<'a> {
    fn new(fixture: &'a Fixture, limit: usize) -> Self {
        Pages { fixture, limit, found: 0, version: Value::Null, token: String::new() }
    }

    fn path(&self) -> String {
        let path = TEMPLATES.path(self.fixture.scope(), None, None);
        let token = if self.token.is_empty() { String::new() } else { format!("&continue={}", self.token) };
        format!("{path}?limit={}{token}", self.limit)
    }

    /// Reads a page and returns whether another follows.
    async fn next(&mut self) -> Result<bool> {
        let page = self.fixture.client.get_raw(&self.path()).await?;
        let metadata = &page["metadata"];
        let items = page["items"].as_array().context("no items")?;
        ensure!(items.len() <= self.limit, "{} items", items.len());
        for item in items {
            ensure!(item["metadata"]["name"] == name(self.found), "{} as number {}", item["metadata"], self.found);
            self.found += 1;
        }
        if self.version.is_null() {
            self.version = metadata["resourceVersion"].clone();
        }
        ensure!(metadata["resourceVersion"] == self.version, "{metadata} after {}", self.version);
        self.token = metadata["continue"].as_str().unwrap_or_default().to_owned();
        let left = (!self.token.is_empty()).then_some(COUNT - self.found);
        ensure!(metadata["remainingItemCount"] == json!(left), "{metadata} after {}", self.found);
        Ok(!self.token.is_empty())
    }

    async fn read_all(&mut self) -> Result<()> {
        while self.next().await? {}
        ensure!(self.found == COUNT, "{} in all", self.found);
        Ok(())
    }
}

fn name(number: usize) -> String {
    format!("template-{number:04}")
}

async fn create_templates(fixture: &Fixture) -> Result<()> {
    let template = |number| {
        json!({"metadata": {"name": name(number)},
               "template": {"spec": {"containers": [{"name": "test", "image": "example.com/c:1"}]}}})
    };
    let created =
        stream::iter(0..COUNT).map(async |number| fixture.create(TEMPLATES, &template(number)).await.map(drop));
    created.buffer_unordered(CONCURRENCY).try_collect().await
}

async fn pagination(fixture: Fixture) -> Result<()> {
    create_templates(&fixture).await?;
    for _ in 0..3 {
        Pages::new(&fixture, 17).read_all().await?;
    }
    ensure!(!Pages::new(&fixture, COUNT + 1).next().await?, "the unpaginated list is incomplete");
    Ok(())
}

async fn expired_continue_token(fixture: Fixture) -> Result<()> {
    create_templates(&fixture).await?;
    let mut pages = Pages::new(&fixture, COUNT / 10);
    pages.next().await?;
    let mut session = fixture.server.open().await?;
    let mut looks = interval(POLL_INTERVAL);
    let status = loop {
        looks.tick().await;
        let response = session.get(&pages.path()).await?;
        if response.status != 200 {
            break response.json();
        }
    };
    ensure!(status["code"] == 410 && status["reason"] == "Expired", "{status}");
    pages.token = status["metadata"]["continue"].as_str().context("no continue token")?.to_owned();
    // The remaining pages share a new resource version.
    let first = std::mem::take(&mut pages.version);
    pages.next().await?;
    ensure!(pages.version != first && pages.found == 2 * pages.limit, "{} at version {}", pages.found, pages.version);
    pages.read_all().await
}

async fn table_not_acceptable(fixture: Fixture) -> Result<()> {
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
                        "spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}});
    let headers = [("content-type", "application/json"), ("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let mut session = fixture.server.open().await?;
    let response = session.request_with(Method::POST, path, &headers, Bytes::from(review.to_string())).await?;
    ensure!(response.status == 406, "{}: {}", response.status, response.json());
    Ok(())
}
