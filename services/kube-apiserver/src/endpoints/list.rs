//! GET of a collection: from the watch cache, or from the store at a version that the cache's history does not cover.

use super::encode::ListMeta;
use super::pagination::{self, ContinueToken, Page};
use super::{Target, encode_list, read};
use crate::context::Call;
use crate::storage::cache::Listing;
use crate::storage::scope::Scope;
use crate::storage::selection::Selection;
use crate::storage::{self, Cacher, StoreError, Stored};
use crate::transport::body::Response;
use crate::transport::query::Query;
use api_resources::errors::{ApiError, FieldError};
use api_resources::resource::Resource;
use std::sync::Arc;

/// Maximum number of entries per range request.
const CHUNK: i64 = 1000;

#[derive(Debug)]
pub struct ListOptions {
    pub selection: Selection,
    /// Page size; 0 means no limit.
    pub limit: usize,
    /// The decoded `continue` parameter.
    pub token: Option<ContinueToken>,
    pub at: VersionMatch,
}

/// The version a list is read at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionMatch {
    /// A consistent read: includes every write committed before the request.
    MostRecent,
    /// At least this revision; 0 accepts any cached state.
    NotOlderThan(i64),
    Exact(i64),
}

impl ListOptions {
    pub fn parse(res: &Resource, query: &Query) -> Result<Self, ApiError> {
        let selection = Self::parse_selection(res, query)?;
        if query.has("sendInitialEvents") {
            let error = FieldError::forbidden("sendInitialEvents", "sendInitialEvents is forbidden for list");
            return Err(ApiError::invalid("meta.k8s.io", "ListOptions", "", &[error]));
        }
        let limit = query.number("limit")?.and_then(|n| usize::try_from(n).ok()).unwrap_or(0);
        let token = match query.get("continue") {
            "" => None,
            text => Some(ContinueToken::decode(text)?),
        };
        let at =
            version_match(query.get("resourceVersion"), query.get("resourceVersionMatch"), limit > 0, token.is_some())?;
        Ok(Self { selection, limit, token, at })
    }

    /// Parses only the label and field selectors.
    pub fn parse_selection(res: &Resource, query: &Query) -> Result<Selection, ApiError> {
        Selection::parse(res, query.get("labelSelector"), query.get("fieldSelector"))
    }
}

/// Combines resourceVersion and resourceVersionMatch as upstream documents it.
fn version_match(version: &str, matching: &str, limited: bool, continued: bool) -> Result<VersionMatch, ApiError> {
    let reject = |error: FieldError| Err(ApiError::invalid("meta.k8s.io", "ListOptions", "", &[error]));
    if continued {
        if !matching.is_empty() {
            return reject(FieldError::forbidden(
                "resourceVersionMatch",
                "resourceVersionMatch is forbidden when continue is provided",
            ));
        }
        if !version.is_empty() && version != "0" {
            return Err(ApiError::bad_request("specifying resource version is not allowed when using continue"));
        }
        return Ok(VersionMatch::MostRecent);
    }
    if version.is_empty() {
        return match matching {
            "" => Ok(VersionMatch::MostRecent),
            _ => reject(FieldError::forbidden(
                "resourceVersionMatch",
                "resourceVersionMatch is forbidden unless resourceVersion is provided",
            )),
        };
    }
    let revision = read::parse_resource_version(version)
        .map_err(|reason| ApiError::bad_request(format!("invalid resource version: {reason}")))?;
    match matching {
        "NotOlderThan" => Ok(VersionMatch::NotOlderThan(revision)),
        "Exact" if revision == 0 => {
            let reason = "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"";
            reject(FieldError::forbidden("resourceVersionMatch", reason))
        }
        "Exact" => Ok(VersionMatch::Exact(revision)),
        // Legacy semantics: a limit together with a resourceVersion implies Exact.
        "" if limited && revision > 0 => Ok(VersionMatch::Exact(revision)),
        "" => Ok(VersionMatch::NotOlderThan(revision)),
        other => reject(FieldError::not_supported("resourceVersionMatch", other, &["Exact", "NotOlderThan", ""])),
    }
}

pub async fn list(call: &Call, target: &Target) -> Result<Response, ApiError> {
    call.accepted()?;
    let options = ListOptions::parse(&target.res, &call.query)?;
    let (items, meta) = read(call, target, &options).await?;
    encode_list::respond(call, &target.res, items, meta).await
}

pub async fn read(
    call: &Call,
    target: &Target,
    options: &ListOptions,
) -> Result<(Vec<Arc<Stored>>, ListMeta), ApiError> {
    match (&options.token, options.at) {
        (Some(token), _) => {
            let page = at_revision(call, target, options, &token.start, token.rv.max(0)).await;
            page.map_err(|e| if e.code() == 410 { pagination::expired(token) } else { e })
        }
        (None, VersionMatch::MostRecent | VersionMatch::NotOlderThan(_)) if !storage::is_cached(&target.res) => {
            Box::pin(without_cache(call, target, options)).await
        }
        // As upstream, only paginated lists without selectors bypass an unready cache. Their error names the unreadable
        // object, if that is what blocks the cache.
        (None, VersionMatch::MostRecent | VersionMatch::NotOlderThan(_))
            if options.limit > 0
                && options.selection.is_everything()
                && !call.state.storage.cache(&target.res).is_ready() =>
        {
            from_store(call, target, options, "", 0).await
        }
        (None, VersionMatch::Exact(revision)) => at_revision(call, target, options, "", revision).await,
        (None, at) => match from_cache(call, target, options, at).await {
            // The store's answer has the webhook's error, or the objects as soon as the webhook works again.
            Err(error) if error.code() == 429 && target.res.has_conversion_webhook() => {
                from_store(call, target, options, "", 0).await
            }
            result => result,
        },
    }
}

async fn without_cache(
    call: &Call,
    target: &Target,
    options: &ListOptions,
) -> Result<(Vec<Arc<Stored>>, ListMeta), ApiError> {
    let storage = &call.state.storage;
    // With an old etcd, a history cannot be backfilled for the watch that may follow, so it must begin now.
    if !storage.store().supports_progress_requests().await? {
        storage.cache(&target.res).wait_for_revision(0).await?;
    }
    let revision = match options.at {
        VersionMatch::NotOlderThan(revision @ 1..) => revision.max(storage.store().revision().await?),
        _ => 0,
    };
    from_store(call, target, options, "", revision).await
}

/// Returns the namespace's key prefix, relative to the resource's.
fn namespace_prefix(target: &Target) -> String {
    if target.res.namespaced && !target.namespace.is_empty() { format!("{}/", target.namespace) } else { String::new() }
}

async fn from_cache(
    call: &Call,
    target: &Target,
    options: &ListOptions,
    at: VersionMatch,
) -> Result<(Vec<Arc<Stored>>, ListMeta), ApiError> {
    let cacher = call.state.storage.cache(&target.res);
    match at {
        // As upstream, a client that accepts any state gets the last one that could be converted.
        VersionMatch::NotOlderThan(0) if target.res.has_conversion_webhook() && cacher.is_synced() => {}
        VersionMatch::NotOlderThan(revision) => cacher.wait_for_revision(revision).await?,
        _ => drop(cacher.wait_until_fresh().await?),
    }
    // As upstream, ignore the limit for resourceVersion=0. Informers then start their watch from the most recent
    // revision possible.
    let limit = if at == VersionMatch::NotOlderThan(0) { 0 } else { options.limit };
    cached_page(&cacher, target, options, ("", None), limit).ok_or_else(|| ApiError::internal("the cache has no list"))
}

/// Reads from the key `start` on, as of `revision` (0: newest).
async fn at_revision(
    call: &Call,
    target: &Target,
    options: &ListOptions,
    start: &str,
    revision: i64,
) -> Result<(Vec<Arc<Stored>>, ListMeta), ApiError> {
    if revision > 0
        && storage::is_cached(&target.res)
        && let cacher = call.state.storage.cache(&target.res)
        && cacher.is_ready()
        && let Some(page) = cached_page(&cacher, target, options, (start, Some(revision)), options.limit)
    {
        // An idle resource's history outlasts compaction, but whether a version has expired must not depend on that.
        call.state.storage.store().check_revision(revision).await?;
        return Ok(page);
    }
    from_store(call, target, options, start, revision).await
}

/// Fills a page from a key on, at a revision or the newest. `None` if the cache's history does not cover that.
fn cached_page(
    cacher: &Cacher,
    target: &Target,
    options: &ListOptions,
    (start, revision): (&str, Option<i64>),
    limit: usize,
) -> Option<(Vec<Arc<Stored>>, ListMeta)> {
    let scope = Scope::of(&target.res, &target.namespace, &options.selection);
    let prefix = namespace_prefix(target);
    let list = |start: &str, wanted, count| cacher.list(&scope, &format!("{prefix}{start}"), revision, wanted, count);
    if limit == 0 {
        let mut listing = list(start, usize::MAX, false)?;
        if !options.selection.is_everything() {
            listing.objects.retain(|object| options.selection.matches(object));
        }
        return Some((listing.objects, ListMeta { revision: listing.revision, ..ListMeta::default() }));
    }
    fill_page(options, list, |object| relative(target, object))
}

/// Fills a page of limited size. `list` takes the start, limit and count of [`Cacher::list`].
fn fill_page(
    options: &ListOptions,
    mut list: impl FnMut(&str, usize, bool) -> Option<Listing>,
    key: impl Fn(&Stored) -> String,
) -> Option<(Vec<Arc<Stored>>, ListMeta)> {
    let ListOptions { selection, limit, token, .. } = options;
    let known = token.as_ref().and_then(|token| token.remaining);
    let mut start = token.as_ref().map(|token| token.start.clone()).unwrap_or_default();
    // One more shows whether another page follows. Selectors can be costly, and must not run under the cache's lock,
    // so they get growing chunks; or all at once, if no token keeps the chunks at one revision.
    let mut wanted = if token.is_some() || selection.is_everything() { limit.saturating_add(1) } else { usize::MAX };
    let mut page = Page::new(*limit);
    loop {
        let Listing { objects, total, revision } = list(&start, wanted, known.is_none() && selection.is_everything())?;
        let has_room = objects.iter().all(|it| page.offer(|| key(it), it.clone(), selection.matches(it)));
        match objects.last() {
            Some(last) if has_room && objects.len() == wanted => start = format!("{}\0", key(last)),
            _ => return Some(finish(page, options, revision, known.or_else(|| total?.try_into().ok()))),
        }
        wanted = wanted.saturating_mul(2);
    }
}

/// The key of an object below its collection's prefix.
fn relative(target: &Target, object: &Stored) -> String {
    let key = object.key(&target.res);
    key.strip_prefix(&namespace_prefix(target)).map(str::to_string).unwrap_or(key)
}

/// `total` counts the page and all that follows. It may come from a forged token.
fn finish(
    page: Page<Arc<Stored>>,
    options: &ListOptions,
    revision: i64,
    total: Option<i64>,
) -> (Vec<Arc<Stored>>, ListMeta) {
    let mut meta = ListMeta { revision, ..ListMeta::default() };
    if page.more {
        let left = total.and_then(|total| total.checked_sub_unsigned(page.items.len() as u64));
        meta.remaining = left.filter(|left| *left > 0 && options.selection.is_everything());
        meta.continue_token = ContinueToken::after(&page.last, revision, meta.remaining).encode();
    }
    (page.items, meta)
}

async fn from_store(
    call: &Call,
    target: &Target,
    options: &ListOptions,
    start: &str,
    revision: i64,
) -> Result<(Vec<Arc<Stored>>, ListMeta), ApiError> {
    let store = call.state.storage.store();
    let own = store.prefix(&target.res);
    let prefix = format!("{own}{}", namespace_prefix(target));
    let mut start = start.to_string();
    let mut revision = revision;
    let mut total = None;
    let mut page = Page::new(options.limit);
    let chunk =
        if options.limit == 0 { CHUNK } else { i64::try_from(options.limit).unwrap_or(CHUNK).min(CHUNK - 1) + 1 };
    loop {
        let read = match store.timed("list", &target.res, store.page(&prefix, &start, chunk, revision)).await {
            Err(StoreError::FutureRevision) => {
                let message = format!("Too large resource version: {revision}");
                return Err(ApiError::timeout(message, 1).with_cause(
                    "ResourceVersionTooLarge",
                    "Too large resource version",
                    "",
                ));
            }
            other => other?,
        };
        if revision == 0 {
            revision = read.revision;
        }
        total.get_or_insert(read.count);
        let mut full = false;
        for entry in &read.entries {
            let opened = call.state.storage.decode_listed(&target.res, entry).await;
            let object = opened.map_err(|error| ApiError::internal(storage::describe_unreadable(entry, &error)))?;
            let matches = options.selection.matches(&object);
            if !page.offer(|| relative(target, &object), object.clone(), matches) {
                full = true;
                break;
            }
        }
        match read.entries.last() {
            Some(last) if read.more && !full => {
                start = format!("{}\0", String::from_utf8_lossy(last.key.get(prefix.len()..).unwrap_or_default()));
            }
            _ => break,
        }
    }
    Ok(finish(page, options, revision, total))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{cache::Cache, codec};
    use serde_json::json;

    #[test]
    fn versions() {
        let table = [
            (("", "", false, false), Some(VersionMatch::MostRecent)),
            (("0", "", true, false), Some(VersionMatch::NotOlderThan(0))),
            (("5", "", false, false), Some(VersionMatch::NotOlderThan(5))),
            (("5", "", true, false), Some(VersionMatch::Exact(5))),
            (("5", "Exact", false, false), Some(VersionMatch::Exact(5))),
            (("5", "NotOlderThan", true, false), Some(VersionMatch::NotOlderThan(5))),
            (("0", "Exact", false, false), None),
            (("", "Exact", false, false), None),
            (("x", "", false, false), None),
            (("5", "Sometimes", false, false), None),
            (("", "", true, true), Some(VersionMatch::MostRecent)),
            (("5", "", true, true), None),
        ];
        for ((v, m, limited, continued), want) in table {
            assert_eq!(version_match(v, m, limited, continued).ok(), want, "{v:?} {m:?} {limited} {continued}");
        }
    }

    /// Pages through 100 Nodes, every other of them odd. Returns their names, each `remainingItemCount`, and the
    /// number of objects that were copied or counted.
    fn read_pages(labels: &str, limit: usize, token: Option<ContinueToken>) -> (Vec<String>, Vec<Option<i64>>, usize) {
        let res = crate::testing::lookup("", "v1", "nodes").expect("a built-in resource");
        let node = |n: i32| json!({"metadata": {"name": format!("{n:02}"), "labels": {"odd": (n % 2).to_string()}}});
        let mut cache = Cache::default();
        cache.reset((0..100).map(|n| (format!("{n:02}"), Arc::new(codec::encode(res, node(n), 1)))), 1);
        let selection = Selection::parse(res, labels, "").expect("valid");
        let mut options = ListOptions { selection, limit, token, at: VersionMatch::MostRecent };
        let (mut names, mut remaining, mut visited) = (Vec::new(), Vec::new(), 0);
        loop {
            let list = |start: &str, wanted, count| {
                let listing = cache.list(&Scope::All, start, Some(1), wanted, count);
                listing.inspect(|listing| visited += listing.objects.len() + listing.total.unwrap_or(0))
            };
            let (items, meta) = fill_page(&options, list, |node| node.name.clone()).expect("in the history");
            names.extend(items.iter().map(|node| node.name.clone()));
            remaining.push(meta.remaining);
            if meta.continue_token.is_empty() {
                return (names, remaining, visited);
            }
            options.token = Some(ContinueToken::decode(&meta.continue_token).expect("valid"));
        }
    }

    #[test]
    fn only_the_first_page_visits_all_objects() {
        for (labels, step) in [("", 1), ("odd=0", 2)] {
            let (names, remaining, visited) = read_pages(labels, 5, None);
            assert_eq!(names, (0..100).step_by(step).map(|n| format!("{n:02}")).collect::<Vec<_>>());
            let expected = (1..20).rev().map(|pages| pages * 5).filter(|_| labels.is_empty());
            assert_eq!(remaining.into_iter().flatten().collect::<Vec<_>>(), expected.collect::<Vec<i64>>());
            assert!(visited < 300, "{labels:?}: {visited}");
        }
    }

    #[test]
    fn a_missing_or_forged_count_changes_no_page() {
        let table = [
            (None, [Some(50), Some(10), None]),
            (Some(i64::MIN), [None, Some(10), None]),
            (Some(1), [None, Some(10), None]),
            (Some(i64::MAX), [Some(i64::MAX - 40), Some(i64::MAX - 80), None]),
        ];
        for (count, expected) in table {
            let (names, remaining, _) = read_pages("", 40, Some(ContinueToken::after("09", 1, count)));
            assert_eq!((names.len(), remaining), (90, expected.to_vec()));
        }
    }
}
