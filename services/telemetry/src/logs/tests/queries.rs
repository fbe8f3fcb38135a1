//! Tests the collection of logs and the queries of them: selection, ordering, tails, following and limits.
//!
//! A pod is written as `NAMESPACE_NAME`, which is also its UID, and a line as `(SECOND, TEXT)`. `node.log` writes lines
//! for the pod's container `app`. `node.append` writes raw text to a file, such as `pods/NAMESPACE_NAME_UID/app/0.log`.
//! In the CRI log format, the tag `P` marks a partial line and `F` the final piece.

use serde_json::{from_value, json};
use telemetry_api::settings::Retention;

use super::*;
use crate::pods::Pod;

/// Builds the metadata of a pod that has the label `app=web` and belongs to the Deployment `web`.
fn web(uid: &str) -> Pod {
    let (owner, workload) = (Some("replicaset/web-1".into()), Some("deployment/web".into()));
    Pod { uid: uid.into(), labels: [("app".into(), "web".into())].into(), owner, workload, ..Pod::default() }
}

#[tokio::test]
async fn lines_are_selected_and_merged_in_order() {
    let node = Node::new();
    node.log("a_web", [(1, "w1"), (4, "w4")]);
    node.rotate("a_web", 1);
    node.log("a_web", [(6, "w6")]);
    // The sidecar's line "s5" is split into two pieces, and counts with the time of the first.
    node.append("pods/a_web_a_web/side/0.log", "1970-01-01T00:00:05Z stderr P s\n1970-01-01T00:00:09Z stderr F 5\n");
    node.log("a_db", [(2, "d2"), (7, "d7")]);
    node.log("b_web", [(3, "other")]);
    node.append("services/kubelet.log", "1970-01-01T00:00:03.5Z  INFO k\n");
    node.append("services/audit.log", "secret\n");
    node.pods.insert(web("a_web"));
    let service = node.start(&Settings::default()).await;
    let kubelet = "1970-01-01T00:00:03.5Z  INFO k";
    for (query, want) in [
        // Columns: the query, and the texts of the expected lines, joined by `|`.
        (json!({}), ""),
        (json!({"pods": {"namespace": "a"}}), "w1|d2|w4|s5|w6|d7"),
        (json!({"pods": {"name": "web", "container": "app"}}), "w1|other|w4|w6"),
        (json!({"pods": {"labelSelector": "app=web"}, "contains": "w"}), "w1|w4|w6"),
        (json!({"pods": {"namespace": "a", "labelSelector": "!app"}}), "d2|d7"),
        (json!({"pods": {"workload": "deployment/web"}, "tail": 2}), "s5|w6"),
        (json!({"pods": {"workload": "replicaset/web-1"}, "tail": 0}), ""),
        (json!({"pods": {"namespace": "b", "workload": "deployment/web"}}), ""),
        (json!({"pods": {}, "since": 4 * time::SECOND, "until": 5 * time::SECOND, "follow": true}), "w4|s5"),
        (json!({"pods": {}, "until": 4 * time::SECOND, "tail": 2}), "other|w4"),
        (json!({"pods": {}, "since": i64::MAX}), ""),
        // The audit log is never returned, even if the query names it.
        (json!({"pods": {"namespace": "b"}, "services": ["*", "audit"]}), &format!("other|{kubelet}")),
    ] {
        assert_eq!(service.texts(from_value(query.clone()).unwrap()).await.join("|"), want, "{query}");
    }
    let invalid = from_value(json!({"pods": {"labelSelector": "a b"}})).unwrap();
    assert!(matches!(service.logs.query(invalid), Err(QueryError::Selector(_))));
}

#[tokio::test]
async fn a_tail_is_found_far_back_and_long_lines_are_whole() {
    let node = Node::new();
    node.log("a_p", (0..60_000).map(|second| (second, format!("line {second}."))));
    node.rotate("a_p", 1);
    let piece_bytes: usize = 16 << 10;
    let piece = format!("1970-01-02T00:00:00Z stdout P {}\n", "x".repeat(piece_bytes));
    node.append("pods/a_p_a_p/app/0.log", &piece.repeat(20));
    // This line, which is later than the partial pieces, completes them.
    node.log("a_p", [(90_000, "x")]);
    let service = node.start(&Settings::default()).await;
    // Asks for the last `lines` lines that contain `text`.
    let tail = |lines, text: &str| Query { tail: Some(lines), contains: Some(text.into()), ..of_namespace("a") };
    assert_eq!(service.texts(tail(2, " 17")).await, ["line 17998.", "line 17999."]);
    assert_eq!(service.texts(tail(5, " 3.")).await, ["line 3."]);
    let lengths: Vec<_> = service.texts(tail(9, "x")).await.iter().map(String::len).collect();
    // The line has 20 pieces of 16 KiB and a final "x". Only 14 pieces fit into the reader's largest buffer,
    // so the line is returned in two parts.
    assert_eq!(lengths, [14 * piece_bytes, 6 * piece_bytes + 1]);
}

#[tokio::test]
async fn following_sees_rotations_restarts_and_later_pods() {
    let node = Node::new();
    node.log("a_p", [(1, "old"), (2, "last")]);
    let service = node.start(&Settings::default()).await;
    let mut query = Query { tail: Some(1), follow: true, ..of_namespace("a") };
    query.pods.as_mut().unwrap().label_selector = Some("app=web".into());
    query.services = vec!["kubelet".into()];
    node.pods.insert(web("a_p"));
    service.until(async || !service.texts(Query { follow: false, ..query.clone() }).await.is_empty()).await;
    let mut lines = lines(&service.logs, query);
    let mut expect = async |want: &str| assert_eq!(within(lines.next()).await.unwrap().text, want);
    expect("last").await;
    node.log("a_p", [(3, "appended")]);
    expect("appended").await;
    node.log("a_p", [(4, "before")]);
    node.rotate("a_p", 1);
    node.log("a_p", [(5, "after")]);
    expect("before").await;
    expect("after").await;
    node.append("pods/a_p_a_p/app/1.log", "1970-01-01T00:00:06Z stdout F restarted\n");
    expect("restarted").await;
    // This pod's lines match the label selector only once its metadata has arrived.
    node.log("a_q", [(7, "described late")]);
    service.until(async || service.texts(of_namespace("a")).await.contains(&"described late".into())).await;
    node.pods.insert(web("a_q"));
    expect("described late").await;
    node.append("services/kubelet.log", "one\n");
    expect("one").await;
    node.append("services/kubelet.log", "two\n");
    expect("two").await;
}

#[tokio::test]
async fn a_deleted_pod_stays_until_it_expires_or_retention_is_off() {
    // The last start of the service either disables retention or lets logs expire at once.
    for final_retention in [None, Some(Retention { seconds: 0, ..Retention::LOGS })] {
        let node = Node::new();
        let service = node.start(&Settings::default()).await;
        node.pods.insert(web("a_gone"));
        node.log("a_gone", [(1, "last words")]);
        node.log("a_here", [(2, "present")]);
        let query: Query = from_value(json!({"pods": {"workload": "deployment/web"}})).unwrap();
        service.until(async || !service.texts(query.clone()).await.is_empty()).await;
        node.delete("a_gone");
        node.pods.remove("a_gone");
        service.until(async || service.metric("kept_bytes") > 0).await;
        service.stop().await;
        let service = node.start(&Settings::default()).await;
        assert_eq!(service.texts(query).await, ["last words"]);
        service.stop().await;
        let service = node.start(&Settings { logs: final_retention, ..Settings::default() }).await;
        service.until(async || !node.path("store/pods/a_gone_a_gone").exists()).await;
        assert_eq!(service.texts(of_namespace("a")).await, ["present"]);
    }
}

#[tokio::test]
async fn a_service_is_copied_once_across_restarts_and_rotations() {
    let node = Node::new();
    let query = Query { services: vec!["kubelet".into()], ..Query::default() };
    // The line "two" is incomplete during the first run of the service, and is completed before the second.
    node.append("services/kubelet.log", "one\ntw");
    node.start(&Settings::default()).await.stop().await;
    node.append("services/kubelet.log", "o\n");
    fs::rename(node.path("services/kubelet.log"), node.path("services/kubelet.log.1")).unwrap();
    node.append("services/kubelet.log", "three\n");
    node.start(&Settings::default()).await.stop().await;
    // Simulate a power cut that has truncated the file, after which a new line is written.
    fs::write(node.path("services/kubelet.log"), "a new boot\n").unwrap();
    let service = node.start(&Settings::default()).await;
    assert_eq!(service.texts(query).await, ["one", "two", "three", "a new boot"]);
}

#[tokio::test]
async fn a_tenant_cannot_use_up_the_queries_of_others() {
    let service = Node::new().start(&Settings::default()).await;
    let open = |namespace: &str| service.logs.query(of_namespace(namespace)).ok();
    let mut held: Vec<_> = (0..200).filter_map(|_| open("greedy")).collect();
    // One namespace can have 16 open queries. From 128 queries in total, each further namespace gets only one.
    assert_eq!(held.len(), 16);
    // Twenty more namespaces try to open twenty queries each.
    held.extend((0..400).filter_map(|index| open(&format!("n{}", index / 20))));
    // Seven of the twenty get 16 each, which makes 128 together with `greedy`. The other 13 get one each, which makes
    // 141. A query of a new namespace and a query without a namespace are both admitted even then.
    assert!(held.len() < 150 && open("modest").is_some() && service.logs.query(Query::default()).is_ok());
    held.clear();
    assert!(open("greedy").is_some());
}
