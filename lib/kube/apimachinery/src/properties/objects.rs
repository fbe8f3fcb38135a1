//! Random objects of the schema's kinds, and variants that differ a little.

use super::{one, times};
use crate::Map;
use crate::schema::{Field, ListType, Shape, TypeRef, builtin};
use fuzzing::Random;
use serde_json::{Value, json};

/// Kinds that together contain every shape of list, map and struct.
const KINDS: [(&str, &str); 8] = [
    ("v1", "Pod"),
    ("v1", "Service"),
    ("v1", "Node"),
    ("v1", "ConfigMap"),
    ("apps/v1", "Deployment"),
    ("rbac.authorization.k8s.io/v1", "ClusterRole"),
    ("networking.k8s.io/v1", "Ingress"),
    ("resource.k8s.io/v1", "ResourceClaim"),
];
/// Names, keys and strings. There are few, so that two objects have some in common.
const WORDS: [&str; 6] = ["a", "b", "c", "x/y", "~z", "example.com/k"];
const DEEPEST: usize = 9;

/// Creates an object and a variant with a few changes, and returns them with their type.
pub fn pair(random: &mut Random) -> (TypeRef<'static>, Value, Value) {
    let (version, kind) = *one(random, &KINDS);
    let ty = builtin().of(version, kind).expect("a kind of the table");
    let from = object(random, ty);
    let mut to = from.clone();
    for _ in 0..=random.below(3) {
        change(random, Shape::Struct(ty), &mut to, DEEPEST);
    }
    (ty, from, to)
}

/// Creates an object of a type.
pub fn object(random: &mut Random, ty: TypeRef<'_>) -> Value {
    Value::Object(fields(random, ty, DEEPEST))
}

fn fields(random: &mut Random, ty: TypeRef<'_>, depth: usize) -> Map {
    let all: Vec<Field<'_>> = ty.fields().collect();
    let mut map = Map::new();
    // Large structs get only a few fields. Over many runs, every field is covered.
    for field in all.iter().filter(|f| f.name() != "managedFields") {
        let wanted = matches!(field.name(), "metadata" | "spec" | "template" | "containers" | "labels")
            || random.below(all.len() + 4) < 3;
        if wanted && depth > 0 {
            map.insert(field.name().to_owned(), of_field(random, *field, depth - 1));
        }
    }
    map
}

/// Returns all keys that identify list elements, in server-side apply or in strategic merge patches.
fn keys_of<'a>(field: Field<'a>) -> Vec<&'a str> {
    let mut keys: Vec<&str> = field.merge_key().into_iter().collect();
    keys.extend(field.list_map_keys().filter(|key| Some(*key) != field.merge_key()));
    keys
}

fn of_field(random: &mut Random, field: Field<'_>, depth: usize) -> Value {
    let Shape::List(element) = field.shape() else { return value(random, field.shape(), depth) };
    let count = random.below(4);
    let mut items: Vec<Value> = (0..count).map(|_| item(random, field, element.shape(), depth)).collect();
    apart(field, &mut items);
    Value::Array(items)
}

fn item(random: &mut Random, field: Field<'_>, shape: Shape<'_>, depth: usize) -> Value {
    let mut generated = value(random, shape, depth);
    if let (Shape::Struct(ty), Value::Object(map)) = (shape, &mut generated) {
        for key in keys_of(field) {
            if let Some(key_field) = ty.field(key) {
                let key_value = value(random, key_field.shape(), 0);
                map.insert(key.to_owned(), key_value);
            }
        }
    }
    generated
}

/// Removes duplicate elements, which API objects do not have.
fn apart(field: Field<'_>, items: &mut Vec<Value>) {
    let keys = keys_of(field);
    let merges = field.patch_strategy().merge || matches!(field.list_type(), Some(ListType::Set | ListType::Map));
    if !merges {
        return;
    }
    let mut seen: Vec<Value> = Vec::new();
    items.retain(|item| {
        // Strategic merge patches use only the first key.
        let key = if item.is_object() { item[*keys.first().unwrap_or(&"")].clone() } else { item.clone() };
        let new = !seen.contains(&key);
        seen.push(key);
        new
    });
}

fn value(random: &mut Random, shape: Shape<'_>, depth: usize) -> Value {
    match shape {
        Shape::Struct(ty) => Value::Object(fields(random, ty, depth)),
        Shape::Map(element) if depth > 0 => {
            let keys: Vec<&str> = (0..random.below(4)).map(|_| *one(random, &WORDS)).collect();
            keys.into_iter().map(|k| (k.to_owned(), value(random, element.shape(), depth - 1))).collect::<Map>().into()
        }
        Shape::List(element) if depth > 0 => {
            (0..random.below(3)).map(|_| value(random, element.shape(), depth - 1)).collect()
        }
        Shape::Map(_) | Shape::Object(_) => json!({}),
        Shape::List(_) => json!([]),
        Shape::Bool => json!(random.below(2) == 0),
        Shape::Int32 | Shape::Int64 => json!(random.below(5)),
        Shape::Double => json!(0.5),
        Shape::IntOrString => [json!(80), json!("50%")][random.below(2)].clone(),
        Shape::Quantity => json!(*one(random, &["100m", "1", "2Gi"])),
        Shape::Time => json!("2026-01-02T03:04:05Z"),
        Shape::MicroTime => json!("2026-01-02T03:04:05.000006Z"),
        Shape::Any(_) => [json!("t"), json!(1), json!({"q": [1, {"r": "s"}]})][random.below(3)].clone(),
        Shape::String | Shape::Bytes => json!(*one(random, &WORDS)),
    }
}

/// Adds, changes or removes something at a random place.
fn change(random: &mut Random, shape: Shape<'_>, object: &mut Value, depth: usize) {
    match (shape, object) {
        (Shape::Struct(ty), Value::Object(map)) if depth > 0 => {
            let present: Vec<String> = map.keys().cloned().collect();
            let deeper = !present.is_empty() && random.below(6) > 0;
            if deeper {
                let name = one(random, &present).clone();
                let Some(field) = ty.field(&name) else { return };
                match map.get_mut(&name) {
                    _ if random.below(12) == 0 => drop(map.remove(&name)),
                    Some(Value::Array(items)) => change_list(random, field, items, depth - 1),
                    Some(below) => change(random, field.shape(), below, depth - 1),
                    None => {}
                }
                return;
            }
            let all: Vec<Field<'_>> = ty.fields().filter(|f| f.name() != "managedFields").collect();
            if !all.is_empty() {
                let field = *one(random, &all);
                map.insert(field.name().to_owned(), of_field(random, field, depth.min(3) - 1));
            }
        }
        (Shape::Map(element), Value::Object(map)) => match random.below(3) {
            0 => drop(map.remove(*one(random, &WORDS))),
            _ => drop(
                map.insert((*one(random, &WORDS)).to_owned(), value(random, element.shape(), depth.saturating_sub(1))),
            ),
        },
        (shape, object) => *object = value(random, shape, depth.min(3)),
    }
}

fn change_list(random: &mut Random, field: Field<'_>, items: &mut Vec<Value>, depth: usize) {
    let Shape::List(element) = field.shape() else { return };
    let at = random.below(items.len() + 1);
    match random.below(4) {
        0 if at < items.len() => drop(items.remove(at)),
        1 if at < items.len() => items.rotate_left(at),
        2 if at < items.len() => {
            change(random, element.shape(), &mut items[at], depth);
            let kept = items[at].as_object().is_none_or(|map| keys_of(field).iter().all(|key| map.contains_key(*key)));
            if !kept {
                items.remove(at);
            }
        }
        _ => items.insert(at, item(random, field, element.shape(), depth.min(3))),
    }
    apart(field, items);
}

#[test]
fn generated_pairs_are_nontrivial() {
    let mut differ = 0;
    let mut leaves = 0;
    times(200, |random| {
        let (_, from, to) = pair(random);
        assert!(from.is_object() && to.is_object());
    });
    for seed in 0..200 {
        let (_, from, to) = pair(&mut Random(Random(seed).next_u64()));
        differ += usize::from(from != to);
        leaves += from.to_string().matches(':').count();
    }
    assert!(differ > 120 && leaves / 200 > 10, "{differ} of 200 differ, {} fields each", leaves / 200);
}
