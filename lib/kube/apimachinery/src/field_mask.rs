//! Decodes some fields of an object. Building a tree costs far more than skipping its text.

use std::fmt;

use serde::Deserialize as _;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// The parts of a value to decode. That of a list applies to each item.
#[derive(Debug)]
pub enum FieldMask {
    Keep,
    Skip,
    /// These fields, each with its own mask.
    Only(&'static [(&'static str, FieldMask)]),
    /// All fields, and these with their own masks.
    Except(&'static [(&'static str, FieldMask)]),
}

/// `metadata` without managedFields, which only field management needs and which is often half an object.
pub const METADATA: (&str, FieldMask) = ("metadata", FieldMask::Except(&[("managedFields", FieldMask::Skip)]));
pub const WITHOUT_MANAGED_FIELDS: FieldMask = FieldMask::Except(&[METADATA]);

impl FieldMask {
    /// Decodes JSON text.
    ///
    /// # Errors
    /// The text is not exactly one JSON value.
    pub fn decode(&self, json: &[u8]) -> serde_json::Result<Value> {
        // One check of the whole text is quicker than one of each string.
        let mut source = serde_json::Deserializer::from_str(str::from_utf8(json).map_err(Error::custom)?);
        let value = self.deserialize(&mut source)?;
        source.end().map(|()| value)
    }

    fn of(&self, name: &str) -> &FieldMask {
        let (listed, others): (&[_], _) = match self {
            FieldMask::Only(listed) => (listed, &FieldMask::Skip),
            FieldMask::Except(listed) => (listed, &FieldMask::Keep),
            whole => (&[], whole),
        };
        listed.iter().find(|(listed, _)| *listed == name).map_or(others, |(_, mask)| mask)
    }
}

impl<'de> DeserializeSeed<'de> for &FieldMask {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, source: D) -> Result<Value, D::Error> {
        match self {
            FieldMask::Keep => Value::deserialize(source),
            _ => source.deserialize_any(self),
        }
    }
}

macro_rules! keep_scalars {
    ($($method:ident $type:ty;)*) => {$(
        fn $method<E: Error>(self, value: $type) -> Result<Value, E> {
            Ok(value.into())
        }
    )*};
}

impl<'de> Visitor<'de> for &FieldMask {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any JSON value")
    }

    keep_scalars! {
        visit_bool bool;
        visit_i64 i64;
        visit_u64 u64;
        visit_f64 f64;
        visit_str &str;
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| items.next_element_seed(self).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut kept = Map::new();
        while let Some(name) = fields.next_key::<String>()? {
            match self.of(&name) {
                FieldMask::Skip => drop(fields.next_value::<IgnoredAny>()?),
                mask => drop(kept.insert(name, fields.next_value_seed(mask)?)),
            }
        }
        Ok(kept.into())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::FieldMask::{Except, Keep, Only, Skip};
    use super::*;

    #[test]
    fn a_mask_reaches_through_lists_and_keeps_what_is_no_map() {
        let whole =
            json!({"metadata": {"name": "a", "managedFields": [{}]}, "list": [{"a": 1, "b": 2}, -1, 1.5, "x", null]});
        let cases = [
            (&Keep, whole.clone()),
            (&Only(&[]), json!({})),
            (&Only(&[METADATA, ("absent", Keep)]), json!({"metadata": {"name": "a"}})),
            (
                &Except(&[("metadata", Skip), ("list", Only(&[("b", Keep)]))]),
                json!({"list": [{"b": 2}, -1, 1.5, "x", null]}),
            ),
        ];
        for (mask, expected) in cases {
            assert_eq!(mask.decode(whole.to_string().as_bytes()).unwrap(), expected, "{mask:?}");
        }
        assert!(Only(&[]).decode(br#"{"skipped": [}"#).is_err() && Keep.decode(b"{} {}").is_err());
    }
}
