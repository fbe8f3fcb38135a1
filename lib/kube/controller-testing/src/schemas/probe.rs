//! Finds the JSON field names of a Rust type by asking serde to deserialize it.
//!
//! A derived `Deserialize` passes the names of a struct's fields to the deserializer. [`Probe`] is a deserializer that
//! descends along one path of field names and records the fields of the struct at the end of the path. It then returns
//! an error, because no value is needed.

use std::cell::Cell;
use std::iter::once;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;

/// Returns the fields of the struct that `T` has at `path`, or none if there is no struct. Options, lists and maps do
/// not count as steps of the path.
pub(super) fn fields_at<T: DeserializeOwned>(path: &[&'static str]) -> &'static [&'static str] {
    let fields = Cell::new(&[][..]);
    let _expected_error = T::deserialize(Probe { path, fields: &fields });
    fields.get()
}

#[derive(Clone, Copy)]
struct Probe<'a> {
    /// The steps that remain.
    path: &'a [&'static str],
    fields: &'a Cell<&'static [&'static str]>,
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Some((next, path)) = self.path.split_first() else {
            self.fields.set(fields);
            return Err(Error::custom("the probe has reached the end of its path"));
        };
        visitor.visit_map(MapDeserializer::new(once((*next, Probe { path, ..self }))))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _name: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(once(self)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(MapDeserializer::new(once(("key", self))))
    }

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Error> {
        Err(Error::custom("the path ends at a value that is not a struct"))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct tuple
        tuple_struct enum identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
