//! Regression scenarios for bugs found by etcd's robustness tests, by etcd issue number. [`crate::faults`] covers those
//! that depend on timing or concurrency (lost or duplicated writes, diverging members).

use std::time::Duration;

use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::mvccpb::event::EventType;
use tonic::Streaming;

use crate::client::{get, put};
use crate::harness::{Cluster, LIMIT};

async fn next(responses: &mut Streaming<pb::WatchResponse>) -> pb::WatchResponse {
    let message = tokio::time::timeout(LIMIT, responses.message()).await.expect("in time");
    message.unwrap().expect("the watch goes on")
}

fn watch_from(key: &str, start_revision: i64) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.to_owned().into(), start_revision, ..Default::default() }
}

/// 18089 and 19179: compacting at the revision of a delete hid the event from watchers starting at that revision.
#[tokio::test]
async fn delete_at_compact_revision_is_delivered() {
    let mut cluster = Cluster::start(1, 0, &[]).await;
    let mut clients = cluster.clients(0);
    clients.kv.put(put("/k", "v")).await.unwrap();
    clients.kv.delete_range(pb::DeleteRangeRequest { key: "/k".into(), ..Default::default() }).await.unwrap();
    clients.kv.put(put("/other", "v")).await.unwrap();
    clients.kv.compact(pb::CompactionRequest { revision: 3, physical: true }).await.unwrap();
    for restarted in [false, true] {
        if restarted {
            cluster.kill(0);
            cluster.start_member(0);
            cluster.wait_ready(0).await;
        }
        let (_open, mut responses) = cluster.clients(0).watch(watch_from("/k", 3)).await.unwrap();
        assert!(next(&mut responses).await.created);
        let response = next(&mut responses).await;
        let event = response.events.first().unwrap_or_else(|| panic!("{response:?}"));
        assert_eq!((event.r#type(), event.kv.as_ref().unwrap().mod_revision), (EventType::Delete, 3));
    }
}

/// 17780: the revision decreased on restart if the latest writes had been deleted and compacted.
#[tokio::test]
async fn revision_is_monotonic() {
    let mut cluster = Cluster::start(1, 0, &[]).await;
    let mut kv = cluster.clients(0).kv;
    for _ in 0..3 {
        kv.put(put("/k", "v")).await.unwrap();
    }
    kv.delete_range(pb::DeleteRangeRequest { key: "/k".into(), ..Default::default() }).await.unwrap();
    kv.compact(pb::CompactionRequest { revision: 5, physical: true }).await.unwrap();
    cluster.clients(0).maintenance.defragment(pb::DefragmentRequest {}).await.unwrap();
    for _ in 0..2 {
        cluster.kill(0);
        cluster.start_member(0);
        cluster.wait_ready(0).await;
        let response = cluster.clients(0).kv.range(get("/k")).await.unwrap().into_inner();
        assert_eq!((response.header.unwrap().revision, response.count), (5, 0));
    }
    let written = cluster.clients(0).kv.put(put("/k", "again")).await.unwrap().into_inner();
    assert_eq!(written.header.unwrap().revision, 6);
}

/// 15220: a requested progress notification overtook pending events of the same watcher.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_does_not_overtake_events() {
    const WRITES: i64 = 400;
    let cluster = Cluster::start(1, 0, &["--watch-progress-notify-interval=100ms"]).await;
    let create = pb::WatchCreateRequest { range_end: "/l".into(), progress_notify: true, ..watch_from("/k", 1) };
    let (open, mut responses) = cluster.clients(0).watch(create).await.unwrap();
    let mut kv = cluster.clients(0).kv;
    let writing = tokio::spawn(async move {
        for turn in 0..WRITES {
            // Large enough that the watcher lags.
            kv.put(put(&format!("/k{turn}"), &"v".repeat(10_000))).await.unwrap();
        }
    });
    let asking = tokio::spawn(async move {
        let ask =
            || pb::WatchRequest { request_union: Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})) };
        // Runs until the watcher disconnects.
        while open.send(ask()).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    });
    let mut seen = 1;
    let mut promised = 0;
    let mut notified = 0;
    while seen < WRITES + 1 || notified < 2 {
        let response = next(&mut responses).await;
        let events: Vec<i64> = response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect();
        if events.is_empty() && !response.created {
            notified += 1;
            promised = response.header.unwrap().revision;
        }
        for revision in events {
            assert!(revision > promised, "the event of {revision} after progress to {promised}");
            assert_eq!(revision, seen + 1, "no event is left out");
            seen = revision;
        }
        assert!(promised <= seen, "progress to {promised} before the event of {}", seen + 1);
    }
    writing.await.unwrap();
    asking.abort();
}

/// 14370: a single-member cluster acknowledged a write before it was durable. Also covers stale reads from a restarted
/// member.
#[tokio::test]
async fn acknowledged_writes_survive_restart() {
    for size in [1, 3] {
        let mut cluster = Cluster::start(size, 0, &[]).await;
        for turn in 0..5 {
            let member = turn % size;
            let writer = (member + size - 1) % size;
            let value = turn.to_string();
            cluster.clients(writer).kv.put(put("/k", &value)).await.unwrap();
            cluster.kill(member);
            cluster.start_member(member);
            cluster.wait_ready(member).await;
            let found = cluster.clients(member).kv.range(get("/k")).await.unwrap().into_inner();
            assert_eq!(found.kvs[0].value, value.as_bytes(), "member {member} of {size}");
        }
    }
}
