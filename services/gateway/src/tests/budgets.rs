//! Tests that a namespace that exceeds its memory budget loses only its own routes, and that parsed Secrets and old
//! routing tables are not kept twice.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::cases::run;
use super::rig::Rig;
use super::world::CA;
use crate::compile::{Memos, compile};

/// Returns `count` copies of `one`, separated by commas, with `#` replaced by the number of the copy.
fn many(count: usize, one: &str) -> String {
    (0..count).map(|number| one.replace('#', &number.to_string())).collect::<Vec<_>>().join(", ")
}

#[tokio::test]
async fn only_the_namespace_that_is_over_budget_fails() {
    let backend = "backend: {service: {name: b, port: {number: 80}}}";
    // The placeholders in the cases stand for lists that are too long to write out.
    let text = include_str!("cases/budgets.txt")
        .replace("PATHS", &many(600, &format!("{{pathType: Prefix, path: /p#, {backend}}}")))
        .replace("PATTERNS", &many(100, &format!("{{pathType: Prefix, path: '/p#/(.*)', {backend}}}")))
        .replace("MATCHES", &many(1200, "{path: {value: /m#}}"))
        .replace("LISTENERS", &many(30, "{name: l#, port: 1#, protocol: HTTP}"))
        .replace("PORTS", &many(2000, "{port: 1#}"))
        .replace("LONG", &"a".repeat(20_000));
    run(&text).await;
}

#[tokio::test]
async fn a_secret_is_parsed_once_per_version_and_a_pending_request_does_not_keep_an_old_table() {
    let mut rig = Rig::new().await;
    let data = format!("ca.crt: '{}', auth: ''", STANDARD.encode(CA.cert_pem()));
    let secret = format!("Secret edge/s {{metadata: {{}}, data: {{{data}}}}}");
    rig.world.put(&secret);
    // The words are the name, class, host, path, path type and Service, followed by annotations.
    rig.world.put_ingress(
        "i corten a.test / Prefix a backend-protocol: HTTPS, proxy-ssl-secret: s, proxy-ssl-verify: 'on', \
         auth-type: basic, auth-secret: s",
    );
    // Use a backend that the test answers by hand, so that a request can be left pending.
    rig.route_to("raw").await;
    let table = rig.settle().await.table;
    let ports: Vec<_> = table.ports.values().map(Arc::downgrade).collect();
    drop(table);
    // A request that still waits for its backend must not keep the old table alive after the next compilation.
    let _waiting = (rig.send("GET / HTTP/1.1\nHost: a.test\n\n").await, rig.accept().await);
    rig.settle().await;
    assert!(ports.iter().all(|port| port.upgrade().is_none()));

    let mut memos = Memos::default();
    // Compile three times, and update the Secret before the third. Each result holds the two values that are
    // parsed from the Secret: the TLS credentials for the backend, and the users for basic authentication.
    let [first, same, changed] = [false, false, true].map(|updates_secret| {
        if updates_secret {
            rig.world.put(&secret);
        }
        let host_ownership = false;
        let now = "";
        let table = compile(&rig.world, host_ownership, now, &mut memos).table;
        let port = table.ports.values().find(|port| port.is_tls).unwrap();
        let listener = port.listeners.matching("").next().unwrap();
        let routes = listener.routes.matching("a.test").next().unwrap();
        let rule = &routes[0].rule;
        let credentials = rule.transport.tls.as_ref().unwrap().credentials.clone().unwrap();
        (credentials, Arc::clone(&rule.policy.as_ref().unwrap().referents.users))
    });
    // The parsed values are reused while the Secret is unchanged, and are parsed again after the update.
    let (credentials, users) = first;
    let (same_credentials, same_users) = same;
    let (changed_credentials, changed_users) = changed;
    assert!(Arc::ptr_eq(&credentials, &same_credentials) && Arc::ptr_eq(&users, &same_users));
    assert!(!Arc::ptr_eq(&credentials, &changed_credentials) && !Arc::ptr_eq(&users, &changed_users));
}
