//! Serializes a timestamp as an RFC 3339 string. Use it with `#[serde(with)]`.

use jiff::Timestamp;
use serde::{Deserialize as _, Deserializer, Serializer, de};

pub fn serialize<S: Serializer>(time: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(time)
}

pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
}
