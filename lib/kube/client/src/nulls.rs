//! Deserializes JSON null as the zero value of a type, as Go does. Upstream's API server writes null for unset lists
//! (such as a CSINode's `drivers`), but serde accepts it only for an `Option`.

use std::fmt;
use std::iter::empty;

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, forward_to_deserialize_any};

/// Like `serde_json::from_slice`, but accepts null for any type that has a zero value.
///
/// # Errors
/// The text is not JSON, or does not fit `T`.
pub fn from_slice<'de, T: Deserialize<'de>>(text: &'de [u8]) -> Result<T, serde_json::Error> {
    let mut source = serde_json::Deserializer::from_slice(text);
    let value = read(&mut source)?;
    source.end()?;
    Ok(value)
}

/// Like [`from_slice`], for a JSON tree.
///
/// # Errors
/// The tree does not fit `T`.
pub fn from_value<'de, T: Deserialize<'de>>(tree: &'de serde_json::Value) -> Result<T, serde_json::Error> {
    read(tree)
}

fn read<'de, T: Deserialize<'de>, D: Deserializer<'de>>(source: D) -> Result<T, D::Error> {
    T::deserialize(Nulls(source))
}

/// An adapter for deserializers, accessors and seeds that replaces null at every level of nesting.
struct Nulls<T>(T);

/// The value that replaces null.
#[derive(Clone, Copy)]
enum ZeroValue {
    /// Null is passed on unchanged.
    Null,
    False,
    Zero,
    Text,
    List,
    Map,
}

/// Wraps a visitor, and passes it the given zero value when the input is null.
struct NullVisitor<V> {
    visitor: V,
    zero: ZeroValue,
}

/// Implements `Deserializer` methods. Each row names a [`ZeroValue`] and the methods for which it replaces null.
macro_rules! zero_values {
    ($($zero:ident: $($method:ident)*;)*) => {$($(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.0.deserialize_any(NullVisitor { visitor, zero: ZeroValue::$zero })
        }
    )*)*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Nulls<D> {
    type Error = D::Error;

    zero_values! {
        Null: deserialize_any;
        False: deserialize_bool;
        Zero: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
            deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64
            deserialize_f32 deserialize_f64;
        Text: deserialize_str deserialize_string;
        List: deserialize_seq;
        Map: deserialize_map;
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.deserialize_map(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_option(NullVisitor { visitor, zero: ZeroValue::Null })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.0.deserialize_enum(name, variants, NullVisitor { visitor, zero: ZeroValue::Null })
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_newtype_struct(name, NullVisitor { visitor, zero: ZeroValue::Null })
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_ignored_any(visitor)
    }

    forward_to_deserialize_any! { i128 u128 char bytes byte_buf unit unit_struct tuple tuple_struct identifier }
}

macro_rules! forward_visits {
    ($($method:ident $type:ty;)*) => {$(
        fn $method<E: Error>(self, value: $type) -> Result<V::Value, E> {
            self.visitor.$method(value)
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for NullVisitor<V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.visitor.expecting(formatter)
    }

    forward_visits! {
        visit_bool bool;
        visit_i64 i64;
        visit_u64 u64;
        visit_f64 f64;
        visit_str &str;
        visit_borrowed_str &'de str;
        visit_string String;
    }

    fn visit_unit<E: Error>(self) -> Result<V::Value, E> {
        match self.zero {
            ZeroValue::Null => self.visitor.visit_unit(),
            ZeroValue::False => self.visitor.visit_bool(false),
            ZeroValue::Zero => self.visitor.visit_u64(0),
            ZeroValue::Text => self.visitor.visit_str(""),
            ZeroValue::List => self.visitor.visit_seq(SeqDeserializer::new(empty::<()>())),
            ZeroValue::Map => self.visitor.visit_map(MapDeserializer::new(empty::<((), ())>())),
        }
    }

    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.visitor.visit_none()
    }

    fn visit_some<D: Deserializer<'de>>(self, source: D) -> Result<V::Value, D::Error> {
        self.visitor.visit_some(Nulls(source))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, source: D) -> Result<V::Value, D::Error> {
        self.visitor.visit_newtype_struct(Nulls(source))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<V::Value, A::Error> {
        self.visitor.visit_seq(Nulls(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<V::Value, A::Error> {
        self.visitor.visit_map(Nulls(fields))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        self.visitor.visit_enum(variant)
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Nulls<A> {
    type Error = A::Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, A::Error> {
        self.0.next_element_seed(Nulls(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Nulls<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        self.0.next_key_seed(seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, A::Error> {
        self.0.next_value_seed(Nulls(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.0.size_hint()
    }
}

impl<'de, T: DeserializeSeed<'de>> DeserializeSeed<'de> for Nulls<T> {
    type Value = T::Value;

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<T::Value, D::Error> {
        self.0.deserialize(Nulls(source))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::value::RawValue;
    use serde_json::{Value, json};

    use super::*;

    #[derive(Debug, Default, Deserialize, PartialEq)]
    #[serde(default, rename_all = "camelCase")]
    struct Node {
        name: String,
        drivers: Vec<Node>,
        labels: BTreeMap<String, String>,
        count: i32,
        share: f64,
        ready: bool,
        limit: Option<u32>,
        mode: Mode,
        more: Value,
        inner: Option<Box<Node>>,
    }

    #[derive(Debug, Default, Deserialize, PartialEq)]
    enum Mode {
        #[default]
        Plain,
        Other,
    }

    #[test]
    fn null_is_the_zero_value() {
        let nulls = json!({
            "name": null, "drivers": null, "labels": null, "count": null, "share": null, "ready": null, "limit": null,
            "more": null, "inner": null, "unknown": null,
        });
        assert_eq!(read::<Node, _>(&nulls).unwrap(), Node::default());
        let nested = json!({"drivers": [nulls, null], "inner": {"drivers": null}, "labels": {"a": null}});
        let want = Node {
            drivers: vec![Node::default(), Node::default()],
            inner: Some(Box::default()),
            labels: BTreeMap::from([("a".to_owned(), String::new())]),
            ..Node::default()
        };
        assert_eq!(from_slice::<Node>(nested.to_string().as_bytes()).unwrap(), want);
        assert!(
            from_slice::<Node>(br#"{"mode": null}"#).is_err(),
            "null must be an error for an enum, which has no zero value"
        );
    }

    #[test]
    fn other_values_deserialize_normally() {
        let node = json!({
            "name": "a\n", "drivers": [{"name": "b"}], "labels": {"k": "v"}, "count": -1, "share": 1.5, "ready": true,
            "limit": 3, "mode": "Other", "more": {"x": [null, 1]}, "inner": {"share": 2},
        });
        let text = node.to_string();
        let want: Node = serde_json::from_str(&text).unwrap();
        assert_eq!(from_slice::<Node>(text.as_bytes()).unwrap(), want);
        assert_eq!(read::<Node, _>(&node).unwrap(), want);
        assert_eq!(from_slice::<Value>(text.as_bytes()).unwrap(), node);
        assert_eq!(from_slice::<Box<RawValue>>(text.as_bytes()).unwrap().get(), text);
        for bad in [r#"{"count": "1"}"#, r#"{"name": 1}"#, r#"{"drivers": {}}"#, "{} x", "{"] {
            // The reported position can differ slightly.
            let reason = |e: serde_json::Error| e.to_string().split(" at line").next().map(str::to_owned);
            assert_eq!(
                from_slice::<Node>(bad.as_bytes()).map_err(reason),
                serde_json::from_str::<Node>(bad).map_err(reason),
                "{bad}"
            );
        }
    }
}
