//! Tests against upstream's serialization fixtures: one fully populated object per kind in JSON, YAML and protobuf.
//!
//! The fixtures come from Debian's golang-k8s-api-dev. `cargo verify` links those of Debian testing to
//! `.corten/wire-fixtures`. For other ones, point that link at their folder in `k8s.io/api/testdata` and run:
//!
//!     cargo test --workspace wire_fixtures -- --ignored

use super::*;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Groups whose types are not in that package.
const GROUPS_WITHOUT_FIXTURES: [&str; 2] = ["apiextensions.k8s.io", "apiregistration.k8s.io"];
/// Kinds whose served version is missing from the package of v1.36.
const NEWER_KINDS: [&str; 4] =
    ["ClusterTrustBundle", "DeviceTaintRule", "PodCertificateRequest", "StorageVersionMigration"];
/// Alpha fields of v1.36 that the level has withdrawn: the kind, the path in JSON, and the path in protobuf.
const WITHDRAWN: [(&str, &str, &[u32]); 2] = [
    ("Pod", "/status/nodeAllocatableResourceClaimStatuses/0/resources", &[RAW, 3, 21, 3]),
    ("ResourceSlice", "/spec/devices/0/nodeAllocatableResourceMappings", &[RAW, 2, 6, 13]),
];
/// The field of the envelope that holds the object.
const RAW: u32 = 2;

/// Copies a message, leaving out the field at `path`.
fn without(message: &[u8], path: &[u32]) -> Vec<u8> {
    let mut out = wire::Writer::default();
    for field in wire::fields(message) {
        match (field.expect("a field"), path) {
            ((number, _), [last]) if number == *last => {}
            ((number, wire::Field::Bytes(inner)), [first, rest @ ..]) if number == *first => {
                out.bytes(number, &without(inner, rest));
            }
            ((number, wire::Field::Bytes(inner)), _) => out.bytes(number, inner),
            ((number, wire::Field::Varint(value)), _) => out.varint(number, value),
            (other, _) => panic!("no fixture has {other:?} on such a path"),
        }
    }
    out.into_vec()
}

/// Checks the fixtures of one kind. Returns `None` if the kind is not served.
fn check_kind(stem: &Path) -> Option<Result<(), String>> {
    let file = |end: &str| {
        // Not with_extension: the names themselves have dots.
        let path = format!("{}.{end}", stem.display());
        std::fs::read(&path).unwrap_or_else(|e| panic!("{path}: {e}"))
    };
    let mut want: Value = serde_json::from_slice(&file("json")).expect("JSON");
    if ["alpha", "beta"].iter().any(|unstable| meta::api_version(&want).contains(unstable)) {
        return None;
    }
    let ty = builtin().of(meta::api_version(&want), meta::kind(&want))?;
    let (yaml, _) = apimachinery::yaml::parse(&file("yaml")).expect("YAML");
    if let Some(place) = difference(&yaml, &want, "") {
        return Some(Err(format!("{}: its YAML differs at {place}", stem.display())));
    }
    let mut go = file("pb");
    if let Some((_, pointer, path)) = WITHDRAWN.iter().find(|(kind, ..)| *kind == meta::kind(&want)) {
        let (parent, name) = pointer.rsplit_once('/').expect("a path");
        want.pointer_mut(parent).and_then(Value::as_object_mut).expect("its parent").remove(name);
        let (magic, envelope) = go.split_at(4);
        go = [magic, &without(envelope, path)].concat();
    }
    let differs = |description: &str, got: &Value| {
        Err(format!("{}: {description} differs at {}", stem.display(), difference(got, &want, "").unwrap_or_default()))
    };
    Some((|| {
        let decoded = apimachinery::strict::decode(want.to_string().as_bytes(), ty).map_err(|e| e.to_string())?;
        if let Some(error) = decoded.strict_error() {
            return Err(format!("{}: {error}", stem.display()));
        }
        let read = decode(&file("pb"), ty).map_err(|e| format!("{}: {e}", stem.display()))?;
        if read != want {
            return differs("its protobuf", &read);
        }
        let written = super::object(&want).map_err(|e| format!("{}: {e}", stem.display()))?;
        if written != go {
            return Err(format!("{}: other bytes than Go's: {written:?}", stem.display()));
        }
        Ok(())
    })())
}

/// The first place where two trees differ.
fn difference(got: &Value, want: &Value, at: &str) -> Option<String> {
    match (got, want) {
        (Value::Object(a), Value::Object(b)) => {
            let keys: BTreeSet<&String> = a.keys().chain(b.keys()).collect();
            keys.into_iter().find_map(|key| difference(&got[key], &want[key], &format!("{at}/{key}")))
        }
        (Value::Array(a), Value::Array(b)) if a.len() == b.len() => {
            (0..a.len()).find_map(|i| difference(&a[i], &b[i], &format!("{at}/{i}")))
        }
        _ if got == want => None,
        _ => Some(format!("{at}: {got}, not {want}")),
    }
}

#[test]
#[ignore = "needs the files of golang-k8s-api-dev; cargo verify fetches them"]
fn wire_fixtures() {
    let folder = PathBuf::from(env!("CARGO_WORKSPACE_DIR")).join(".corten/wire-fixtures");
    let mut stems = BTreeSet::new();
    for entry in std::fs::read_dir(&folder).expect("cargo verify has made .corten/wire-fixtures") {
        let name = entry.expect("an entry").file_name().into_string().expect("a name");
        stems.extend(name.strip_suffix(".pb").filter(|n| !n.ends_with("after_roundtrip")).map(str::to_owned));
    }
    let mut seen = 0;
    let mut failures = Vec::new();
    for outcome in stems.iter().filter_map(|stem| check_kind(&folder.join(stem))) {
        seen += 1;
        failures.extend(outcome.err());
    }
    for row in crate::table::builtin().iter().filter(|row| !GROUPS_WITHOUT_FIXTURES.contains(&row.group())) {
        let group = if row.group().is_empty() { "core" } else { row.group() };
        let stem = format!("{group}.{}.{}", row.version(), row.kind());
        if !stems.contains(&stem) && !NEWER_KINDS.contains(&row.kind()) {
            failures.push(format!("there is no fixture {stem}"));
        }
    }
    println!("{seen} kinds");
    assert!(failures.is_empty(), "{} of {seen} kinds:\n{}", failures.len(), failures.join("\n"));
}
