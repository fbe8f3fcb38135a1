//! Clients' view of a leader that leaves, and of a member that has none.

use std::time::Duration;

use nix::sys::signal::Signal;
use store_api::etcdserverpb as pb;
use tokio::time::timeout;
use tonic::Request;

use crate::client::{get, put};
use crate::harness::{Cluster, LIMIT};
use crate::proxy::Rule;

fn requiring_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(store_api::REQUIRE_LEADER, "true".parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_leader_hands_over() {
    let mut cluster = Cluster::start(3, 0, &["--election-timeout=3000"]).await;
    let leader = cluster.leader().await;
    cluster.signal(leader, Signal::SIGTERM);
    assert!(cluster.ended(leader).await);
    assert!(cluster.log(leader).contains("handed over the leadership"), "{}", cluster.log(leader));
    cluster.clients((leader + 1) % 3).kv.put(put("/k", "v")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_cut_off_fails_calls_that_require_a_leader() {
    let cluster = Cluster::start(3, 0, &[]).await;
    let leader = cluster.leader().await;
    let mut clients = cluster.clients(leader);
    let watch = clients.watch.watch(requiring_leader(tokio_stream::pending::<pb::WatchRequest>())).await;
    let mut responses = watch.unwrap().into_inner();
    cluster.network.cut(&[leader], &[(leader + 1) % 3, (leader + 2) % 3]);
    let ended = timeout(LIMIT, responses.message()).await.unwrap();
    assert_eq!(ended.unwrap_err().message(), "etcdserver: no leader");
    let refused = clients.kv.put(requiring_leader(put("/k", "v"))).await;
    assert_eq!(refused.unwrap_err().message(), "etcdserver: no leader");
    cluster.network.all(Rule::default());
    let mut pace = tokio::time::interval(Duration::from_millis(20));
    let served = async {
        while clients.kv.range(requiring_leader(get("/k"))).await.is_err() {
            pace.tick().await;
        }
    };
    timeout(LIMIT, served).await.unwrap();
}
