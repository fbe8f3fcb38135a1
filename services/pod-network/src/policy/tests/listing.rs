//! The real kernel takes the table, and the real nft reads it.
#![expect(clippy::disallowed_methods, reason = "a test may block")]

use netlink::nftables::Connection;
use serde_json::json;

use super::super::ruleset::Update;
use super::guarded;

#[test]
#[ignore = "needs root and nft"]
fn nft_lists_every_kind_of_rule() {
    let peers = json!([{"podSelector": {}}, {"ipBlock": {"cidr": "0.0.0.0/0", "except": ["64.0.0.0/2"]}}]);
    let ports = json!([{"port": 50, "endPort": 59}, {"port": "web"}]);
    let (node, _) = guarded(&json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"],
        "ingress": [{"from": peers}], "egress": [{"ports": ports}]}));
    let batch = Update::between(None, &node.installed).batch();
    let folder = tempfile::tempdir().unwrap();
    let namespace = folder.path().join("namespace");
    linux::netns::create(&namespace).expect("this test needs root");
    let listed = linux::netns::run_in(&namespace, || {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            Connection::new().unwrap().commit(batch).await.unwrap();
            netlink::nft("list ruleset").await.unwrap()
        })
    });
    linux::netns::remove(&namespace).unwrap();
    let listed = listed.unwrap();
    for text in [
        "ct state related accept",
        "iifname . oifname @hairpin accept",
        "ct direction reply oifname vmap @isolated-egress",
        "icmpv6 type ",
        "\"veth1\" . \"veth1\"",
        "\"veth1\" : jump pod-",
        "comment \"x/only\"",
        "counter packets 0 bytes 0 drop",
        "ct original ip6 saddr @pods-ip6-",
        "ct original ip saddr @blocks-ip-",
        "0.0.0.0/2, 128.0.0.0/1",
        "meta l4proto tcp ct reply proto-src 50-59 accept",
        "meta l4proto tcp ct reply ip saddr . ct reply proto-src @ports-ip-",
        "ct reply ip saddr 10.96.0.10 meta l4proto tcp ct reply proto-src 53 accept",
    ] {
        assert!(listed.contains(text), "{text} is not in {listed}");
    }
}
