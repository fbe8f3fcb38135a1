//! The trees in `fixtures/`, each beside the inventory that is expected of it.

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use serde_json::{Value, json};

use crate::fixture::{Tree, capture, write};
use crate::{labels, scan, sensors};

/// Describes devices, sensors and labels, without the fields that are empty.
fn describe(root: &Path) -> String {
    let devices = scan(root);
    let mut text = String::new();
    for device in &devices {
        let is_valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        assert!(device.name.len() <= 40 && device.name.chars().all(is_valid), "{}", device.name);
        let name = &device.name;
        let kind = device.kind.as_str();
        writeln!(text, "{name} {kind} {:04x}:{:04x} class {:06x}", device.vendor, device.product, device.class)
            .unwrap();
        for node in &device.nodes {
            let kind = if node.is_block { "block" } else { "char" };
            writeln!(text, "  node: {} {kind} {}:{}", node.path, node.major, node.minor).unwrap();
        }
        let fields = [json!(device), json!(sensors(root, device))];
        for (key, value) in fields.iter().filter_map(Value::as_object).flatten() {
            let is_shown = ["name", "bus", "kind", "vendor", "product", "class", "nodes"].contains(&key.as_str());
            if !is_shown && ![json!(null), json!(""), json!([])].contains(value) {
                writeln!(text, "  {key}: {value}").unwrap();
            }
        }
    }
    for (name, value) in labels(root, &devices) {
        writeln!(text, "{}={value}", name.strip_prefix("feature.node.kubernetes.io/").unwrap()).unwrap();
    }
    text
}

fn written(text: &str) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    write(text, folder.path()).unwrap();
    folder
}

fn fixtures() -> Vec<(PathBuf, String)> {
    let entries =
        fs::read_dir(Path::new(env!("CARGO_WORKSPACE_DIR")).join("lib/machine/device-inventory/fixtures")).unwrap();
    let trees = entries.map(|entry| entry.unwrap().path()).filter(|path| path.extension().is_some_and(|e| e == "tree"));
    let all: Vec<_> = trees.map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect();
    assert!(all.len() >= 12);
    all
}

#[test]
fn each_machine_has_its_expected_inventory() {
    for (path, text) in fixtures() {
        let has_origin = text.starts_with("# Captured") || text.starts_with("# Written by hand");
        assert!(has_origin, "the first line of {} must say where it is from", path.display());
        let found = describe(written(&text).path());
        let expected = path.with_extension("expected");
        let is_same = fs::read_to_string(&expected).is_ok_and(|expected| expected == found);
        assert!(is_same, "{} differs; `cargo bless` replaces it with:\n{found}", expected.display());
    }
}

#[test]
#[ignore = "rewrites the expected inventories"]
fn bless_inventories() {
    for (path, text) in fixtures() {
        fs::write(path.with_extension("expected"), describe(written(&text).path())).unwrap();
    }
}

#[test]
fn a_capture_has_all_that_is_read() {
    for (path, text) in fixtures() {
        let original = written(&text);
        let copy = written(&capture(original.path()).unwrap());
        assert_eq!(describe(copy.path()), describe(original.path()), "{}", path.display());
    }
}

#[test]
fn a_thousand_functions_are_found() {
    let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let tree = Tree::new(folder.path()).unwrap();
    for card in 1..=8 {
        let names: Vec<String> = (0..124).map(|function| format!("eth{card}v{function}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        tree.add_card(&format!("0000:00:0{card}.0/0000:0{card}:00.0"), &format!("eth{card}"), &names).unwrap();
    }
    let devices = timed(tree.root());
    assert_eq!(devices.iter().filter(|device| device.interfaces.len() == 1).count(), 1000);
    assert_eq!(devices.iter().filter(|device| device.parent.is_some()).count(), 992);
}

#[test]
#[ignore = "prints this machine as a fixture"]
fn print_capture() {
    let root = Path::new("/");
    timed(root);
    println!("{}", capture(root).unwrap());
}

fn timed(root: &Path) -> Vec<device_api::Device> {
    let mut runs: Vec<_> = (0..5).map(|_| (Instant::now(), scan(root))).map(|(at, all)| (at.elapsed(), all)).collect();
    runs.sort_by_key(|(time, _)| *time);
    let (median, devices) = runs.swap_remove(2);
    eprintln!("{} devices in {median:.1?}, the median of 5 scans", devices.len());
    devices
}
