//! Properties of server-side apply: applying the same again changes nothing, fields that nobody applies any more are
//! removed, fields that others apply stay, and conflicts name the other manager.

use super::objects::pair;
use super::times;
use crate::fields;
use crate::managed::{
    ApplyError, Managers, Operation, ResetFields, Versions, Writer, apply, equal_ignoring_timestamps,
};
use crate::schema::TypeRef;
use fuzzing::Random;
use serde_json::{Value, json};

const TRIES: u64 = 1500;

/// A kind that is served in one version only.
#[derive(Debug)]
struct Alone;

impl Versions for Alone {
    fn ty(&self, _: &str) -> Option<TypeRef<'_>> {
        None
    }

    fn convert(&self, _: &Value, _: &str, _: &str) -> Option<Value> {
        None
    }
}

fn writer<'a>(ty: TypeRef<'a>, version: &'a str, manager: &'a str, now: &'a str) -> Writer<'a> {
    Writer {
        ty,
        versions: &Alone,
        manager,
        api_version: version,
        subresource: "",
        now,
        reset_fields: ResetFields::Only(&[]),
    }
}

/// Creates two configurations of one object in which all lists have unique elements.
fn configurations(random: &mut Random) -> Option<(TypeRef<'static>, String, Value, Value)> {
    let (ty, mut first, mut second) = pair(random);
    let gvk = ty.gvk().expect("a kind");
    let version = if gvk.group.is_empty() { gvk.version.to_string() } else { format!("{}/{}", gvk.group, gvk.version) };
    for object in [&mut first, &mut second] {
        let labels = object["metadata"]["labels"].clone();
        object["metadata"] = json!({"name": "n", "labels": if labels.is_object() { labels } else { json!({}) }});
        object["apiVersion"] = json!(version);
        object["kind"] = json!(gvk.kind);
        fields::of(ty, object).ok()?;
    }
    Some((ty, version, first, second))
}

/// Adds a uid, as stored objects have.
fn stored(mut object: Value) -> Value {
    object["metadata"]["uid"] = json!("u");
    object
}

/// Removes what the server maintains, and empty maps and lists: readers cannot distinguish them from absent ones, and
/// nobody owns an empty list, as in upstream.
fn content(object: &Value) -> Value {
    let mut object = object.clone();
    for own in ["managedFields", "uid"] {
        crate::meta::metadata_mut(&mut object).remove(own);
    }
    drop_empty(&mut object);
    object
}

fn drop_empty(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.values_mut().for_each(drop_empty);
            map.retain(|_, below| *below != json!({}) && *below != json!([]));
        }
        Value::Array(items) => items.iter_mut().for_each(drop_empty),
        _ => {}
    }
}

#[test]
fn apply_is_idempotent() {
    times(TRIES, |random| {
        let Some((ty, version, first, _)) = configurations(random) else { return };
        let live =
            stored(apply(&writer(ty, &version, "one", "t1"), &json!({}), &first, false).expect("nobody contradicts"));
        assert_eq!(content(&live), content(&first));
        let again = apply(&writer(ty, &version, "one", "t2"), &live, &first, false).expect("nobody contradicts");
        assert!(equal_ignoring_timestamps(&live, &again), "{live} became {again}");
        // Another manager that applies the same shares the ownership and changes nothing.
        let shared = apply(&writer(ty, &version, "two", "t3"), &live, &first, false).expect("the same is no conflict");
        assert_eq!(content(&shared), content(&first));
        let [one, two] = Managers::of(&shared).expect("readable").0.try_into().expect("two managers");
        assert_eq!(one.fields, two.fields);
    });
}

#[test]
fn field_omitted_by_sole_owner_is_removed() {
    let mut tried = 0;
    for seed in 0..TRIES {
        tried += u64::from(configurations(&mut Random(Random(seed).next_u64())).is_some());
    }
    assert!(tried > TRIES / 2, "{tried} of {TRIES} can be applied");
    times(TRIES, |random| {
        let Some((ty, version, first, second)) = configurations(random) else { return };
        let live =
            stored(apply(&writer(ty, &version, "one", "t1"), &json!({}), &first, false).expect("nobody contradicts"));
        let next = apply(&writer(ty, &version, "one", "t2"), &live, &second, false).expect("nobody contradicts");
        assert_eq!(content(&next), content(&second), "{ty:?} after {first}");
    });
}

#[test]
fn fields_of_other_managers_are_kept() {
    times(TRIES, |random| {
        let Some((ty, version, first, second)) = configurations(random) else { return };
        let live =
            stored(apply(&writer(ty, &version, "one", "t1"), &json!({}), &first, false).expect("nobody contradicts"));
        let forced = apply(&writer(ty, &version, "two", "t2"), &live, &second, true).expect("by force");
        let nothing = json!({"apiVersion": version, "kind": first["kind"], "metadata": {"name": "n"}});
        let left = apply(&writer(ty, &version, "one", "t3"), &forced, &nothing, false)
            .expect("who gives up contradicts nobody");
        assert_eq!(content(&left), content(&second), "{ty:?} after {first}");
        let owners: Vec<_> =
            Managers::of(&left).expect("readable").0.into_iter().map(|e| (e.manager, e.operation)).collect();
        // A manager that applies only a name owns nothing.
        assert!(owners.iter().all(|owner| *owner == ("two".to_owned(), Operation::Apply)), "{owners:?}");
        let again = apply(&writer(ty, &version, "two", "t4"), &left, &second, false).expect("its own");
        assert_eq!(content(&again), content(&left));
    });
}

#[test]
fn conflicts_name_the_manager_and_its_field() {
    let mut conflicts = 0;
    for seed in 0..TRIES {
        let Some((ty, version, first, second)) = configurations(&mut Random(Random(seed).next_u64())) else { continue };
        let live =
            stored(apply(&writer(ty, &version, "one", "t1"), &json!({}), &first, false).expect("nobody contradicts"));
        let owned = Managers::of(&live).expect("readable").0.remove(0).fields;
        match apply(&writer(ty, &version, "two", "t2"), &live, &second, false) {
            Ok(next) => {
                let changed = fields::compare(ty, &content(&live), &content(&next)).modified.intersection(&owned);
                assert!(changed.is_empty(), "seed {seed}: {:?} were changed without a conflict", changed.paths());
            }
            Err(error @ ApplyError::Conflicts(_)) => {
                conflicts += 1;
                let text = error.to_string();
                let ApplyError::Conflicts(list) = error else { unreachable!("matched above") };
                let paths = owned.paths();
                assert!(
                    list.iter().all(|c| c.manager == "\"one\"" && paths.contains(&c.field)),
                    "seed {seed}: {list:?}"
                );
                let all_named = list.iter().all(|c| text.contains(&c.field));
                assert!(all_named && text.contains("with \"one\":"), "seed {seed}: {text}");
            }
            Err(other) => panic!("seed {seed}: {other}"),
        }
    }
    assert!(conflicts > 100, "only {conflicts} conflicts");
}
