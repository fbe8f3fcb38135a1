//! Holds the table to its word: a gate that can be on has a test.

use std::path::{Path, PathBuf};

use crate::table::{GATES, State};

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
