//! Fuzz targets for the parsers of request bodies. No parser may panic or amplify its input; results are not checked.
//! A stack overflow aborts the test.

use std::time::{Duration, Instant};

use apimachinery::quantity::Quantity;
use apimachinery::schema::{TypeRef, builtin};
use apimachinery::selector::{FieldSelector, LabelSelector};
use apimachinery::{patch, strict, time};
use serde_json::{Value, json};

use api_resources::protobuf;

/// Time limit per input, generous enough for a busy machine.
const LONGEST: Duration = Duration::from_secs(10);
/// Maximum number of JSON values per input byte.
const GROWTH: usize = 10;

/// Runs every parser on the input and returns the largest number of values produced.
fn parsed(bytes: &[u8], ty: TypeRef<'_>) -> usize {
    let text = String::from_utf8_lossy(bytes);
    let mut trees = Vec::new();
    trees.extend(strict::decode(bytes, ty).ok().map(|d| d.object));
    trees.extend(strict::parse(bytes).ok().map(|d| d.object));
    trees.extend(apimachinery::yaml::parse(bytes).ok().map(|(tree, _)| tree));
    trees.extend(protobuf::decode(bytes, ty).ok());
    trees.extend(protobuf::delete_options(bytes).ok());
    trees.iter().for_each(|tree| round_trip(tree, ty));
    let _ = (LabelSelector::parse(&text).map(|s| s.matches(None)), FieldSelector::parse(&text).map(|s| s.is_empty()));
    let _ = (Quantity::parse(&text).map(|q| q.to_string()), time::parse_rfc3339(&text));
    trees.iter().map(values).max().unwrap_or(0)
}

fn round_trip(tree: &Value, ty: TypeRef<'_>) {
    let _ = protobuf::message(tree, ty).map(|raw| protobuf::decode(&protobuf::envelope("v1", "Pod", &[&raw]), ty));
}

/// Applies `body` as each type of patch and returns the largest number of values produced.
fn patched(object: &Value, body: &Value, ty: TypeRef<'_>) -> usize {
    let results = [
        patch::json(object.clone(), body).ok(),
        patch::merge(object.clone(), body).ok(),
        patch::strategic(ty, object.clone(), body.clone()).ok(),
    ];

    results.iter().flatten().map(values).max().unwrap_or(0)
}

fn values(tree: &Value) -> usize {
    1 + match tree {
        Value::Array(items) => items.iter().map(values).sum(),
        Value::Object(map) => map.values().map(values).sum(),
        _ => 0,
    }
}

fn pod() -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "labels": {"a": "b"}, "finalizers": ["x.y/z"]},
        "spec": {"containers": [{"name": "c", "image": "i", "ports": [{"containerPort": 80}], "env": [{"name": "E", "value": "1"}],
            "resources": {"limits": {"cpu": "100m", "memory": "1Gi"}}}], "tolerations": [{"operator": "Exists"}]}})
}

/// Fuzzes a decoder of pods, and passes whatever it accepts through protobuf.
fn check_decoder(seeds: &[impl AsRef<[u8]>], decode: impl Fn(&[u8], TypeRef<'_>) -> Option<Value>) {
    let ty = builtin().kind("", "v1", "Pod").expect("a kind");
    fuzzing::check(2000, seeds, |bytes| {
        let Some(tree) = decode(bytes, ty) else { return false };
        assert!(values(&tree) <= GROWTH * bytes.len() + 10, "{} values", values(&tree));
        round_trip(&tree, ty);
        true
    });
}

#[test]
fn fuzz_json() {
    check_decoder(&[pod().to_string()], |bytes, ty| {
        strict::decode(bytes, ty).or_else(|_| strict::parse(bytes)).ok().map(|decoded| decoded.object)
    });
}

#[test]
fn fuzz_yaml() {
    let seeds = [
        "apiVersion: v1\nkind: Pod\nmetadata:\n  labels: &x {a: b}\n  annotations:\n    <<: *x\n    c: |\n      text\n",
        "---\nspec:\n- !!binary aGk=\n- [0x1f, 0o7, 1_000, -1.5e3, yes, ~, 'a''b', \"\\u00e9\"] # note\n- >-\n  text\n",
    ];
    check_decoder(&seeds, |bytes, _| apimachinery::yaml::parse(bytes).ok().map(|(tree, _)| tree));
}

#[test]
fn fuzz_protobuf() {
    check_decoder(&[protobuf::object(&pod()).expect("encodes")], |bytes, ty| {
        let _ = protobuf::delete_options(bytes);
        protobuf::decode(bytes, ty).ok()
    });
}

#[test]
fn fuzz_patch() {
    let ty = builtin().kind("", "v1", "Pod").expect("a kind");
    let json_patch = json!([
        {"op": "test", "path": "/metadata/labels/a", "value": "b"},
        {"op": "move", "from": "/spec", "path": "/metadata/-"},
        {"op": "copy", "from": "", "path": "/x"},
    ]);
    let strategic = json!({
        "metadata": {"labels": {"$patch": "replace", "c": "d"}, "$deleteFromPrimitiveList/finalizers": ["x.y/z"]},
        "spec": {
            "$setElementOrder/containers": [{"name": "c"}],
            "containers": [{"name": "c", "$patch": "delete"}],
            "$retainKeys": ["containers"],
        },
    });
    let pod = pod();
    fuzzing::check(3000, &[&json_patch, &strategic, &pod].map(Value::to_string), |bytes| {
        let Ok(body) = strict::parse(bytes) else { return false };
        let most = patched(&pod, &body.object, ty);
        assert!(most <= GROWTH * bytes.len() + 10 + values(&pod) * 8, "{most} values");
        most > 0
    });
}

#[test]
fn known_attacks_are_rejected_or_stay_small() {
    let ty = builtin().kind("", "v1", "Pod").expect("a kind");
    let deep = |open: &str, close: &str, n: usize| format!("{}{}", open.repeat(n), close.repeat(n)).into_bytes();
    let nested = |bytes: Vec<u8>| {
        (0..2000).fold(bytes, |inner, _| {
            let mut out = protobuf::wire::Writer::default();
            out.bytes(2, &inner);
            out.into_vec()
        })
    };
    let inputs = [
        deep("[", "]", 100_000),
        deep("{\"a\":", "}", 100_000),
        deep("{\"metadata\":", "}", 100_000),
        deep("- ", "", 50_000),
        deep("? ", "", 50_000),
        deep("(", ")", 50_000),
        "a,".repeat(50_000).into_bytes(),
        "9".repeat(100_000).into_bytes(),
        "\\".repeat(100_000).into_bytes(),
        vec![0xff; 100_000],
        [b"k8s\0".as_slice(), &[0x12, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f]].concat(),
        [b"k8s\0".as_slice(), &nested(vec![])].concat(),
    ];
    for bytes in inputs {
        let begun = Instant::now();
        let most = parsed(&bytes, ty);
        let input = String::from_utf8_lossy(&bytes[..bytes.len().min(40)]).into_owned();
        assert!(begun.elapsed() < LONGEST, "{:?} for {input}", begun.elapsed());
        assert!(most <= GROWTH * bytes.len() + 10, "{most} values of {input}");
    }
}

#[test]
fn patch_amplification_is_bounded() {
    let copies = |n: usize| Value::Array(vec![json!({"op": "copy", "from": "", "path": "/metadata/annotations"}); n]);
    let begun = Instant::now();
    for n in [10, 30, 100, 1000] {
        if let Ok(tree) = patch::json(pod(), &copies(n)) {
            assert!(values(&tree) < 1_000_000, "{n} copies make {} values", values(&tree));
        }
    }
    assert!(begun.elapsed() < LONGEST, "{:?}", begun.elapsed());
}
