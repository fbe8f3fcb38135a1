use super::object::MAX_SERIES;
use super::*;
use serde_json::json;

const CASES: &str = include_str!("cases.txt");

/// Returns the lines with samples of a page with one object.
fn samples(plural: &str, json: &str) -> Vec<String> {
    let lists = SOURCES.iter().map(|source| (source.plural == plural).then_some(json.as_bytes()).into_iter());
    page(lists).lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
}

#[test]
fn objects_give_the_samples_of_kube_state_metrics() {
    for case in CASES.split("\n\n").skip(1) {
        let (object, lines) = case.split_once("\n= ").unwrap();
        let (plural, json) = object.split_once(' ').unwrap();
        let (identity, lines) = lines.split_once('\n').unwrap();
        let whole = |line: &str| format!("kube_{}", line.replace('{', &format!("{{{identity},")).replace(",}", "}"));
        let want: Vec<String> = lines.lines().map(whole).chain(["kube_state_omitted_series 0".to_owned()]).collect();
        assert_eq!(samples(plural, json), want);
    }
}

#[test]
fn every_source_is_served_and_every_family_has_a_case() {
    for source in SOURCES {
        assert!(crate::testing::lookup(source.group, source.version, source.plural).is_some(), "{}", source.plural);
        for (Family { name, .. }, _) in source.families {
            assert!(CASES.contains(&format!("\n{}{{", name.strip_prefix("kube_").unwrap())), "{name}");
        }
    }
}

#[test]
fn the_series_of_one_object_are_bounded() {
    let owners: Vec<_> = (0..MAX_SERIES + 7).map(|number| json!({"name": number.to_string()})).collect();
    let lines = samples("replicasets", &json!({"metadata": {"ownerReferences": owners}}).to_string());
    assert_eq!(lines[MAX_SERIES..], ["kube_state_omitted_series 7"]);
    let long = json!({"metadata": {"ownerReferences": [{"name": "a".repeat(1000)}]}});
    assert_eq!(samples("replicasets", &long.to_string()), ["kube_state_omitted_series 1"]);
}
