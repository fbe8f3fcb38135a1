//! `/metrics/kube-state`: the series of kube-state-metrics that kube-prometheus's rules and dashboards use.
//!
//! The page is made from the watch caches for each request, so it costs nothing unless somebody reads it. Every server
//! gives the whole cluster's series. [`table`] has the families.

mod object;
mod table;
#[cfg(test)]
mod tests;

use crate::context::Call;
use crate::storage::Stored;
use crate::transport::body::Response;
use crate::transport::respond;
use api_resources::errors::ApiError;
use daemon::metrics::{Family, Page};
use futures_util::future::try_join_all;
use object::{Object, Samples};
use std::sync::Arc;
use table::{SOURCES, Source};
use tokio::sync::Mutex;

/// The page of a large cluster takes seconds of a processor and much memory.
static RENDERING: Mutex<()> = Mutex::const_new(());

/// Fails while the store cannot be read: an outdated page would keep alerts from firing.
pub async fn serve(call: &Call) -> Result<Response, ApiError> {
    let turn = RENDERING.lock().await;
    let list = async |source: &Source| match call.state.resource(source.group, source.version, source.plural) {
        Some(res) => call.state.storage.list(res, None).await.map(|(objects, _)| objects),
        None => Ok(Vec::new()),
    };
    let lists: Vec<_> = SOURCES.iter().map(list).collect();
    let lists: Vec<Vec<Arc<Stored>>> = try_join_all(lists).await?;
    let headers = call.headers.clone();
    let rendering = tokio::task::spawn_blocking(move || {
        // The thread goes on if the client leaves.
        let _turn = turn;
        respond::metrics(&headers, page(lists.iter().map(|list| list.iter().map(|stored| stored.json()))))
    });
    rendering.await.map_err(ApiError::internal)
}

/// Takes the JSON of each source's objects, in the order of [`SOURCES`].
fn page(lists: impl Iterator<Item = impl Iterator<Item = impl AsRef<[u8]>>>) -> String {
    let mut text = String::new();
    let mut omitted = 0;
    for (source, list) in SOURCES.iter().zip(lists) {
        // An object is parsed once, but the samples of a family must stand together.
        let mut pages: Vec<Page> = source.families.iter().map(|(family, _)| heading(*family)).collect();
        for json in list {
            let Ok(object) = serde_json::from_slice::<Object>(json.as_ref()) else {
                omitted += source.families.len();
                continue;
            };
            let identity = object.identity(source.label);
            for ((family, value), page) in source.families.iter().zip(&mut pages) {
                let mut samples = Samples::new(page, family.name, &identity);
                value.write(&object, &mut samples);
                omitted += samples.omitted();
            }
        }
        text.extend(pages.into_iter().map(Page::into_text));
    }
    let mut page = Page::default();
    let family =
        Family::gauge("kube_state_omitted_series", "Series omitted because an object has too many or cannot be read.");
    page.single(family, omitted);
    text + &page.into_text()
}

fn heading(family: Family) -> Page {
    let mut page = Page::default();
    page.family(family);
    page
}
