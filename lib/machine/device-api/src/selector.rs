//! The CEL expression with which a class selects its devices.

use std::sync::{Arc, LazyLock};

use cel::{Activation, Env, PER_CALL_LIMIT, Program, Type, Value};
use serde::{Deserialize, Serialize};

use crate::{ATTRIBUTES, AttributeValue, Device};

static ENV: LazyLock<Env> = LazyLock::new(|| {
    let type_of = |value| match value {
        AttributeValue::String(_) => Type::String,
        AttributeValue::Int(_) => Type::Int,
        AttributeValue::Bool(_) => Type::Bool,
    };
    Env::new(ATTRIBUTES.iter().map(|attribute| (attribute.name, type_of((attribute.read)(&Device::default())))))
});

/// A boolean expression whose variables are the [`ATTRIBUTES`]. Its serialized form is its text.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Selector {
    text: String,
    program: Arc<Program>,
}

/// An expression that cannot select devices.
#[derive(Debug, thiserror::Error)]
pub enum InvalidSelector {
    #[error("{0}\n`cortenctl describe device` lists the variables, and IDs are quoted text, as in vendor == \"1af4\"")]
    Compile(#[from] cel::CompileError),
    #[error("must evaluate to bool, not {0}")]
    NotBoolean(String),
}

impl Selector {
    /// Evaluates the expression for a device.
    ///
    /// # Errors
    /// The expression failed for this device, such as by converting a text that is no number.
    pub fn matches(&self, device: &Device) -> Result<bool, cel::RunError> {
        let value = |value| match value {
            AttributeValue::String(text) => Value::from(text),
            AttributeValue::Int(number) => Value::Int(number),
            AttributeValue::Bool(flag) => Value::Bool(flag),
        };
        let used = ATTRIBUTES.iter().filter(|attribute| self.text.contains(attribute.name));
        let bindings: Vec<_> = used.map(|attribute| (attribute.name, value((attribute.read)(device)))).collect();
        let result = Activation::new(&bindings, PER_CALL_LIMIT).run(&self.program)?;
        Ok(matches!(result, Value::Bool(true)))
    }
}

impl TryFrom<String> for Selector {
    type Error = InvalidSelector;

    fn try_from(text: String) -> Result<Self, InvalidSelector> {
        let program = ENV.compile(&text)?;
        match program.result() {
            Type::Bool => Ok(Selector { text, program: Arc::new(program) }),
            other => Err(InvalidSelector::NotBoolean(other.to_string())),
        }
    }
}

impl From<Selector> for String {
    fn from(selector: Selector) -> String {
        selector.text
    }
}

impl PartialEq for Selector {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Selector {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kind, Node};

    #[test]
    fn expressions_see_every_attribute_of_every_device() {
        let gpu = Device { kind: Kind::Gpu, vendor: 0x10de, class: 0x03_0200, numa_node: Some(1), ..Device::default() };
        for (text, expected) in [
            (r#"kind == "gpu" && vendor == "10de""#, true),
            (r#"class.startsWith("03") && numaNode == 1"#, true),
            (r#"driver in ["nvidia", "nouveau"]"#, false),
            ("virtualFunction >= 0 || sriov", false),
        ] {
            assert_eq!(Selector::try_from(text.to_owned()).unwrap().matches(&gpu).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn cards_are_told_apart_by_product_and_capability() {
        let card = |product, path: &str| {
            let nodes = vec![Node { path: path.to_owned(), major: 231, minor: 0, is_block: false }];
            Device { vendor: 0x15b3, product, nodes, ..Device::default() }
        };
        let cards = [card(0x101e, "/dev/infiniband/uverbs0"), card(0x0a2d, "/dev/vfio/7")];
        for (text, expected) in [
            ("device == '101e'", [true, false]),
            ("vendor == '15b3' && device == '0a2d'", [false, true]),
            ("rdma", [true, false]),
            ("vfio", [false, true]),
        ] {
            let selector = Selector::try_from(text.to_owned()).unwrap();
            assert_eq!(cards.each_ref().map(|card| selector.matches(card).unwrap()), expected, "{text}");
        }
    }

    #[test]
    fn mistakes_are_found_before_any_device_is_seen() {
        for (text, expected) in [
            ("vendr == '10de'", "undeclared reference to 'vendr'"),
            ("vendor == 0x10de", "no matching overload"),
            ("name == 'a'", "`cortenctl describe device` lists the variables"),
            ("vendor == 0x10de", "IDs are quoted text"),
            ("vendor", "must evaluate to bool, not string"),
        ] {
            let error = Selector::try_from(text.to_owned()).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
