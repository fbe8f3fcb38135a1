//! Pods for tests.

use scheduler_framework::pod::Pod;
use scheduler_framework::spec::SpecInterner;

pub fn from_json(object: serde_json::Value) -> Pod {
    Pod::read(serde_json::from_value(object).unwrap(), &mut SpecInterner::default())
}
