//! Runs the files in `cases/`. Each case starts with the objects of [`Rig::with`], and has lines of these forms:
//!
//! ```text
//! == NAME…                     begins a case
//! + KIND KEY YAML              creates or updates an object; indented lines continue it
//! * NAME CLASS HOST PATH…      creates or updates an Ingress with one path; see `World::put_ingress`
//! - KIND KEY                   deletes an object
//! ? KIND KEY => WORD…          expects words in its status
//! > GATEWAY REQUEST => WORD…   expects words in the outcome of a request; see `Rig::ask`
//! % GATEWAY REQUEST => WORD=PERCENT…
//!                              repeats a request, and expects each word in that percentage of the outcomes
//! ```
//!
//! `!WORD` expects that no word starts with WORD. `@a` is short for `backendRefs: [{name: a, port: 80}]`. `␣` is a
//! space within a word.
//!
//! An Ingress *fails closed* if the gateway answers its requests with an error, because it cannot serve them safely.

use apimachinery::{meta, tree};
use serde_json::Value;

use super::rig::Rig;
use crate::compile::Compiled;
use crate::model::PathMatch;

/// The core tests of Gateway API 1.6 for the kinds that the gateway serves. `TLSRouteListenerTerminateNotSupported` is
/// left out, since it applies only to gateways that cannot terminate TLS.
const CORE_TESTS: &str = "
    GatewayClassObservedGenerationBump GatewayInvalidParametersRef GatewayInvalidRouteKind
    GatewayInvalidTLSConfiguration GatewayListenerUnsupportedProtocol GatewayModifyListeners
    GatewayObservedGenerationBump GatewaySecretInvalidReferenceGrant GatewaySecretMissingReferenceGrant
    GatewaySecretReferenceGrantAllInNamespace GatewaySecretReferenceGrantSpecific GatewayWithAttachedRoutes
    HTTPRouteCrossNamespace HTTPRouteDisallowedKind HTTPRouteExactPathMatching HTTPRouteHeaderMatching
    HTTPRouteHostnameIntersection HTTPRouteHTTPSListener HTTPRouteInvalidBackendRefUnknownKind
    HTTPRouteInvalidCrossNamespaceBackendRef HTTPRouteInvalidCrossNamespaceParentRef
    HTTPRouteInvalidNonExistentBackendRef HTTPRouteInvalidParentRefNotMatchingSectionName
    HTTPRouteInvalidReferenceGrant HTTPRouteListenerHostnameMatching HTTPRouteMatching HTTPRouteMatchingAcrossRoutes
    HTTPRouteMultipleGateways HTTPRouteNoBackendRefs HTTPRouteObservedGenerationBump
    HTTPRoutePartiallyInvalidViaInvalidReferenceGrant HTTPRoutePathMatchOrder HTTPRouteRedirectHostAndStatus
    HTTPRouteReferenceGrant HTTPRouteRequestHeaderModifier HTTPRouteServiceTypes HTTPRouteSimpleSameNamespace
    HTTPRouteWeight GRPCExactMethodMatching GRPCRouteHeaderMatching GRPCRouteListenerHostnameMatching GRPCRouteWeight
    TLSRouteHostnameIntersection TLSRouteInvalidBackendRefNonexistent TLSRouteInvalidBackendRefUnknownKind
    TLSRouteInvalidNoMatchingListener TLSRouteInvalidNoMatchingListenerHostname TLSRouteInvalidReferenceGrant
    TLSRouteListenerPassthroughSupportedKinds TLSRouteSimpleSameNamespace";

#[test]
fn every_core_conformance_test_has_a_case() {
    let files = [
        include_str!("cases/gateways.txt"),
        include_str!("cases/http_routes.txt"),
        include_str!("cases/grpc_and_tls_routes.txt"),
    ];
    let text = files.join("\n").replace("\n  ", " ");
    let titles = text.lines().filter_map(|line| line.strip_prefix("== "));
    let names: Vec<&str> = titles.flat_map(|title| title.split([' ', ','])).collect();
    let missing: Vec<&str> = CORE_TESTS.split_whitespace().filter(|name| !names.contains(name)).collect();
    assert!(missing.is_empty(), "no case for {missing:?}");
}

#[tokio::test]
async fn gateways_conform() {
    run(include_str!("cases/gateways.txt")).await;
}

#[tokio::test]
async fn http_routes_conform() {
    run(include_str!("cases/http_routes.txt")).await;
}

#[tokio::test]
async fn extended_features_conform() {
    run(include_str!("cases/extended.txt")).await;
}

#[tokio::test]
async fn grpc_and_tls_routes_conform() {
    run(include_str!("cases/grpc_and_tls_routes.txt")).await;
}

#[tokio::test]
async fn ingresses_conform() {
    run(include_str!("cases/ingresses.txt")).await;
}

#[tokio::test]
async fn annotations_are_applied_or_their_ingress_fails_closed() {
    run(include_str!("cases/annotations.txt")).await;
}

#[tokio::test]
async fn tenants_stay_within_their_bounds() {
    run(include_str!("cases/tenants.txt")).await;
}

#[tokio::test]
async fn ingresses_beyond_the_limits_fail_closed() {
    let path = "{pathType: Prefix, path: /pNUMBER, backend: {service: {name: b, port: {number: 80}}}}";
    // The placeholders PATHS and HOSTS stand for lists of 998 entries, which are too long to write out.
    let many = |one: &str| (0..998).map(|n| one.replace("NUMBER", &n.to_string())).collect::<Vec<_>>().join(", ");
    run(&include_str!("cases/limits.txt").replace("PATHS", &many(path)).replace("HOSTS", &many("hNUMBER.test"))).await;
}

#[test]
fn thousands_of_paths_merge_into_a_few_sets() {
    let prefixes = (0..5000).map(|number| PathMatch::prefix(&format!("/{number}")));
    let exact = (0..5000).map(|number| PathMatch::exact(&format!("/{number}")));
    // The result is one set of exact paths, and one set of prefixes for each length. The numbers have one to four
    // digits, so there are four lengths.
    assert_eq!(PathMatch::merge(prefixes.chain(exact).collect()).len(), 5);
}

#[tokio::test]
async fn a_host_belongs_to_the_namespace_that_claims_it_first() {
    let mut rig = Rig::new().await;
    rig.world.host_ownership = true;
    run_on(rig, include_str!("cases/ownership.txt")).await;
}

pub async fn run(text: &str) {
    run_on(Rig::new().await, text).await;
}

/// Runs all cases in `text`, and reports their failures together.
async fn run_on(mut rig: Rig, text: &str) {
    let start = rig.world.clone();
    let mut case = "";
    let mut failures = Vec::new();
    let mut settled = None;
    // Join each indented line to the line that it continues.
    let text = text.replace("\n  ", " ");
    let text = regex::Regex::new(r"@([a-z0-9]+)").unwrap().replace_all(&text, "backendRefs: [{name: $1, port: 80}]");
    for (mark, line) in text.lines().filter_map(|line| line.split_once(' ')).filter(|(mark, _)| *mark != "#") {
        let (subject, expected) = line.split_once(" => ").unwrap_or((line, ""));
        let (kind, key) = subject.split_once(' ').unwrap_or_default();
        // Objects are compiled lazily: a change discards the result, and the next check compiles them again.
        if matches!(mark, "==" | "+" | "*" | "-") {
            match mark {
                "==" => {
                    rig.world = start.clone();
                    case = line;
                }
                "+" => rig.world.put(line),
                "*" => rig.world.put_ingress(line),
                _ => rig.world.remove(kind, key),
            }
            settled = None;
            continue;
        }
        if settled.is_none() {
            settled = Some(rig.settle().await);
        }
        let words = match mark {
            "?" => status(&rig.world.find(kind, key).expect(line), settled.as_ref().unwrap()),
            ">" => rig.ask(subject).await,
            "%" => shares(&rig, subject, expected).await,
            _ => panic!("the line starts with an unknown mark: {mark} {line}"),
        };
        let holds = |wanted: &str| match wanted.strip_prefix('!') {
            Some(start) => !words.iter().any(|word| word.starts_with(start)),
            None => words.iter().any(|word| *word == wanted.replace('␣', " ")),
        };
        if !expected.split(' ').all(holds) {
            failures.push(format!("{case}: {line}\n    got {}", words.join(" ")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Repeats a request 500 times, and returns `WORD=PERCENT` for each expected word. If the measured percentage is within
/// 13 points of the expected percentage, the expected value is returned, so that the case passes. If not, the measured
/// value is returned. A correct gateway misses that margin once in 10^8 runs.
async fn shares(rig: &Rig, request: &str, expected: &str) -> Vec<String> {
    const REQUESTS_PER_PERCENT: usize = 5;
    let mut all = Vec::new();
    for _ in 0..100 * REQUESTS_PER_PERCENT {
        all.extend(rig.ask(request).await);
    }
    let measure = |wanted: &str| {
        let (word, percent) = wanted.rsplit_once('=').unwrap();
        let percent = percent.parse::<usize>().unwrap();
        let found = all.iter().filter(|other| *other == word).count();
        // A word that is expected in 0% of the outcomes must never occur.
        let margin = if percent == 0 { 0 } else { 13 * REQUESTS_PER_PERCENT };
        let is_within_margin = found.abs_diff(percent * REQUESTS_PER_PERCENT) <= margin;
        let reported = if is_within_margin { percent } else { found.div_ceil(REQUESTS_PER_PERCENT) };
        format!("{word}={reported}")
    };
    expected.split(' ').map(measure).collect()
}

/// Describes a status as words. A condition becomes `PLACE:TYPE` if it is true and `PLACE:not-TYPE` otherwise, and
/// appears a second time with `=REASON` appended. `PLACE:` names a listener or a parent, and is absent for the object
/// itself.
///
/// The other words are `PLACE:attached=COUNT` and `PLACE:kinds=KINDS` for a listener, `generation=NUMBER`,
/// `address=IP`, `warning=REASON`, and `reads=NAMESPACE/NAME` for each Secret or ConfigMap that was looked up.
fn status(object: &Value, compiled: &Compiled) -> Vec<String> {
    let status = &object["status"];
    let mut words = Vec::new();
    let mut places = vec![(String::new(), status)];
    for listener in tree::items(status, &["listeners"]) {
        let name = tree::str_at(listener, &["name"]);
        let kinds: Vec<&str> =
            tree::items(listener, &["supportedKinds"]).iter().filter_map(|k| k["kind"].as_str()).collect();
        words.extend([
            format!("{name}:attached={}", listener["attachedRoutes"]),
            format!("{name}:kinds={}", kinds.join(",")),
        ]);
        places.push((format!("{name}:"), listener));
    }
    for parent in tree::items(status, &["parents"]) {
        let name = parent["parentRef"].get("sectionName").unwrap_or(&parent["parentRef"]["name"]);
        places.push((format!("{}:", name.as_str().unwrap()), parent));
    }
    for (place, part) in places {
        for condition in tree::items(part, &["conditions"]) {
            let not = if condition["status"] == "True" { "" } else { "not-" };
            let word = format!("{place}{not}{}", tree::str_at(condition, &["type"]));
            words.extend([format!("{word}={}", tree::str_at(condition, &["reason"])), word]);
            words.push(format!("generation={}", condition["observedGeneration"]));
        }
    }
    let addresses = tree::items(status, &["addresses"]).iter().map(|address| &address["value"]);
    let ingress_ips = tree::items(status, &["loadBalancer", "ingress"]).iter().map(|entry| &entry["ip"]);
    words.extend(addresses.chain(ingress_ips).map(|address| format!("address={}", address.as_str().unwrap())));
    let warnings = compiled.warnings.iter().filter(|(other, _)| meta::key(other) == meta::key(object));
    words.extend(warnings.map(|(_, problem)| format!("warning={}", problem.reason)));
    words.extend(compiled.references.iter().map(|(_, (namespace, name))| format!("reads={namespace}/{name}")));
    words
}
