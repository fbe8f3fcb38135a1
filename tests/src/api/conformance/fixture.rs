//! Per-test fixture: a server, a dedicated namespace, and API verbs on untyped objects.

use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use apimachinery::meta;
use client::{Client, DeleteParams, Error, ListParams, Patch, Resource, WatchEvent, WatchKind, WatchParams};
use futures_util::{Stream, StreamExt as _};
use serde_json::Value;

use super::super::session::Server;

/// Shorter than upstream's timeouts, which allow for shared clusters.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum attempts of an update that conflicts.
const TRIES: usize = 20;

pub struct Fixture {
    pub client: Client,
    /// For requests that need headers of their own.
    pub server: Server,
    /// Admin kubeconfig, for kubectl.
    pub kubeconfig: PathBuf,
    pub namespace: String,
}

impl Fixture {
    pub fn scope(&self) -> Option<&str> {
        Some(&self.namespace)
    }

    pub async fn create(&self, resource: Resource<'_>, object: &Value) -> Result<Value> {
        self.client.create(resource, self.scope(), object).await.with_context(|| format!("creating {object}"))
    }

    pub async fn get(&self, resource: Resource<'_>, name: &str) -> Result<Value> {
        self.client.get(resource, self.scope(), name).await.with_context(|| format!("reading {} {name}", resource.kind))
    }

    /// The objects that a label selector matches.
    pub async fn list(&self, resource: Resource<'_>, selector: &str) -> Result<Vec<Value>> {
        let params = ListParams { label_selector: selector.to_owned(), ..ListParams::default() };
        Ok(self.client.list(resource, self.scope(), &params).await.context("listing")?.items)
    }

    /// Patches an object, or one of its subresources.
    pub async fn patch(
        &self,
        resource: Resource<'_>,
        name: &str,
        subresource: Option<&str>,
        patch: Patch,
    ) -> Result<Value> {
        let patched = self.client.patch(resource, self.scope(), name, subresource, &patch).await;
        patched.with_context(|| format!("patching {} {name} with {patch:?}", resource.kind))
    }

    /// Reads, modifies and updates an object or subresource, retrying on conflict.
    pub async fn change(
        &self,
        resource: Resource<'_>,
        name: &str,
        subresource: Option<&str>,
        change: impl Fn(&mut Value),
    ) -> Result<Value> {
        for _ in 0..TRIES {
            let mut object = self.get(resource, name).await?;
            change(&mut object);
            let put = match subresource {
                Some(subresource) => self.client.update_sub(resource, self.scope(), name, subresource, &object).await,
                None => self.client.update(resource, self.scope(), name, &object).await,
            };
            match put {
                Err(error) if error.is_conflict() => {}
                put => return put.with_context(|| format!("updating {object}")),
            }
        }
        bail!("updates of {} {name} keep conflicting", resource.kind)
    }

    pub async fn delete(&self, resource: Resource<'_>, name: &str) -> Result<()> {
        self.delete_with(resource, name, &DeleteParams::default()).await
    }

    /// Deletes an object without a grace period.
    pub async fn kill(&self, resource: Resource<'_>, name: &str) -> Result<()> {
        let now = DeleteParams { grace_period_seconds: Some(0), ..DeleteParams::default() };
        self.delete_with(resource, name, &now).await
    }

    pub async fn delete_with(&self, resource: Resource<'_>, name: &str, params: &DeleteParams) -> Result<()> {
        let deleted = self.client.delete(resource, self.scope(), name, params).await;
        deleted.map(drop).with_context(|| format!("deleting {} {name}", resource.kind))
    }

    /// Deletes what a label selector matches.
    pub async fn delete_all(&self, resource: Resource<'_>, selector: &str) -> Result<()> {
        let deleted = self.client.delete_collection(resource, self.scope(), selector, &DeleteParams::default()).await;
        deleted.map(drop).with_context(|| format!("deleting every {} with {selector}", resource.kind))
    }

    /// Waits until an object satisfies `fits`. A missing object is passed as null.
    pub async fn until(&self, resource: Resource<'_>, name: &str, predicate: impl Fn(&Value) -> bool) -> Result<Value> {
        let one = ListParams { field_selector: format!("metadata.name={name}"), ..ListParams::default() };
        let found = self.until_listed(resource, one, |found| predicate(found.first().unwrap_or(&Value::Null))).await;
        Ok(found.with_context(|| name.to_owned())?.into_iter().next().unwrap_or_default())
    }

    /// Waits until the objects that match a selector satisfy a predicate.
    pub async fn until_listed(
        &self,
        resource: Resource<'_>,
        params: ListParams,
        predicate: impl Fn(&[Value]) -> bool,
    ) -> Result<Vec<Value>> {
        let mut found = Vec::new();
        let waiting = async {
            loop {
                let list = self.client.list(resource, self.scope(), &params).await?;
                found = list.items;
                if predicate(&found) {
                    return Ok::<(), Error>(());
                }
                let since = WatchParams {
                    label_selector: params.label_selector.clone(),
                    field_selector: params.field_selector.clone(),
                    resource_version: list.resource_version,
                };
                let mut events = self.client.watch(resource, self.scope(), &since).await?;
                while let Some(Ok(WatchEvent { kind: WatchKind::Bookmark, .. })) = events.next().await {}
            }
        };
        let ended = tokio::time::timeout(TIMEOUT, waiting).await;
        ended.with_context(|| format!("{} after {TIMEOUT:?}: {found:?}", resource.kind))??;
        Ok(found)
    }

    /// Watches this namespace with a label selector, starting at `version`.
    pub async fn watch(&self, resource: Resource<'_>, selector: &str, version: &str) -> Result<Watch> {
        Watch::start(&self.client, resource, self.scope(), selector, version).await
    }
}

/// An open watch whose events come one by one.
pub struct Watch(Pin<Box<dyn Stream<Item = Result<WatchEvent, Error>> + Send>>);

impl Watch {
    pub async fn start(
        client: &Client,
        resource: Resource<'_>,
        namespace: Option<&str>,
        selector: &str,
        version: &str,
    ) -> Result<Watch> {
        let params = WatchParams {
            label_selector: selector.to_owned(),
            resource_version: version.to_owned(),
            ..WatchParams::default()
        };
        Ok(Watch(Box::pin(client.watch(resource, namespace, &params).await.context("starting a watch")?)))
    }

    pub async fn next(&mut self) -> Result<WatchEvent> {
        loop {
            let next =
                tokio::time::timeout(TIMEOUT, self.0.next()).await.context("timed out waiting for a watch event")?;
            let event = next.context("the watch has ended")??;
            if event.kind != WatchKind::Bookmark {
                return Ok(event);
            }
        }
    }

    /// Asserts that this is the very next event.
    pub async fn expect_event(&mut self, kind: WatchKind, object: &Value) -> Result<()> {
        let event = self.next().await?;
        ensure!(event.kind == kind && event.object == *object, "{event:?} instead of {kind:?} {object}");
        Ok(())
    }

    /// Asserts that the next event is the deletion of the named object.
    pub async fn expect_deleted(&mut self, name: &str) -> Result<()> {
        let event = self.next().await?;
        let it = event.kind == WatchKind::Deleted && meta::name(&event.object) == name;
        ensure!(it, "{event:?} instead of the deletion of {name}");
        Ok(())
    }

    /// Skips events until one satisfies `fits`.
    pub async fn until(&mut self, predicate: impl Fn(&WatchEvent) -> bool) -> Result<()> {
        while !predicate(&self.next().await?) {}
        Ok(())
    }
}

/// Asserts that a request failed with `code` and returns the server's message.
pub fn expect_rejected(result: Result<Value>, code: u16) -> Result<String> {
    let error = match result {
        Ok(object) => bail!("this was allowed: {object}"),
        Err(error) => error,
    };
    let status = error.downcast_ref::<Error>().and_then(Error::status).with_context(|| format!("{error:#}"))?;
    ensure!(status.code == code, "{} instead of {code}: {}", status.code, status.message);
    Ok(status.message.clone())
}

/// Tells whether `part` is a subset of `whole`. Lists must have equal length.
pub fn has_subset(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Object(whole), Value::Object(part)) => {
            part.iter().all(|(key, part)| whole.get(key).is_some_and(|whole| has_subset(whole, part)))
        }
        (Value::Array(whole), Value::Array(part)) => {
            whole.len() == part.len() && whole.iter().zip(part).all(|(whole, part)| has_subset(whole, part))
        }
        _ => whole == part,
    }
}

/// Fails unless [`has`] holds.
pub fn expect_subset(object: &Value, part: &Value) -> Result<()> {
    ensure!(has_subset(object, part), "{object} lacks {part}");
    Ok(())
}

/// Asserts that the resource version has increased numerically.
pub fn expect_newer(old: &Value, new: &Value) -> Result<()> {
    let version = |object: &Value| {
        let text = meta::resource_version(object);
        text.parse::<u128>().ok().filter(|_| !text.starts_with('0')).with_context(|| format!("the version {text:?}"))
    };
    let old = version(old)?;
    let new = version(new)?;
    ensure!(new > old, "version {new} is not newer than {old}");
    Ok(())
}
