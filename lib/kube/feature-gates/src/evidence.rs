//! Holds the table to its word: a gate that can be on has a test, and the documents list those that are unsupported.

use std::path::{Path, PathBuf};

use crate::table::{GATES, State};

const PAGE: &str = "docs/cluster/machine-configuration.md";
const HEAD: &str = "| Unsupported gate | In Corten |\n|---|---|\n";

fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_WORKSPACE_DIR")).join(file)
}

#[test]
fn each_gate_that_can_be_on_names_a_test_that_exists() {
    let lines = include_str!("../evidence.tsv").lines().filter(|line| !line.starts_with('#'));
    let rows: Vec<[&str; 3]> = lines.map(|line| Vec::from_iter(line.split('\t')).try_into().expect(line)).collect();
    let on = GATES.iter().filter(|(_, state)| matches!(state, State::On | State::Switchable));
    assert_eq!(Vec::from_iter(rows.iter().map(|row| row[0])), Vec::from_iter(on.map(|(name, _)| *name)));
    let exists = |[_, file, test]: &[&str; 3]| {
        let needle = if file.ends_with(".rs") { format!("fn {test}(") } else { (*test).to_owned() };
        std::fs::read_to_string(path(file)).is_ok_and(|text| text.contains(&needle))
    };
    let missing: Vec<_> = rows.iter().filter(|row| !exists(row)).collect();
    assert!(missing.is_empty(), "evidence.tsv names tests that do not exist: {missing:#?}");
}

/// Returns the page as it is, and with the rows of its table of unsupported gates renewed.
fn pages() -> (String, String) {
    let page = std::fs::read_to_string(path(PAGE)).unwrap();
    let (before, rest) = page.split_once(HEAD).unwrap();
    let after: String = rest.split_inclusive('\n').skip_while(|line| line.starts_with('|')).collect();
    let row = |(name, state): &(&str, State)| match state {
        State::Unsupported(reason) => Some(format!("| `{name}` | {reason} |\n")),
        _ => None,
    };
    let renewed = [before, HEAD, &String::from_iter(GATES.iter().filter_map(row)), &after].concat();
    (page, renewed)
}

#[test]
fn the_documents_list_the_unsupported_gates() {
    let (page, renewed) = pages();
    assert!(page == renewed, "{PAGE} is out of date; `cargo bless` writes its table of unsupported gates");
}

#[test]
#[ignore = "rewrites docs/cluster/machine-configuration.md"]
fn bless_unsupported_gates() {
    std::fs::write(path(PAGE), pages().1).unwrap();
}
