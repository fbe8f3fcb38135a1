//! CEL selectors of devices (resource.k8s.io, KEP-4381): expressions with the variable `device` and a boolean result.
//!
//! Mirrors `k8s.io/dynamic-resource-allocation/cel`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use apimachinery::quantity::Quantity;
use serde_json::Value as Json;

use crate::env::{Env, Extension};
use crate::error::RunError;
use crate::eval::{Activation, PER_CALL_LIMIT};
use crate::program::Program;
use crate::semver::Semver;
use crate::types::{Decl, Type};
use crate::value::{Map, Opaque, Value};

/// The maximum number of attributes and capacities of a device.
const ENTRIES_MAX: u64 = 32;

static DEVICE: LazyLock<Decl> = LazyLock::new(|| {
    let by_domain = |of: Decl| Decl::map(Decl::map(of, ENTRIES_MAX), ENTRIES_MAX);
    let fields = [
        ("driver", Decl::sized(Type::String, 63)),
        ("attributes", by_domain(Decl::sized(Type::Dyn, 64))),
        ("capacity", by_domain(Type::Quantity.into())),
        ("allowMultipleAllocations", Type::Bool.into()),
    ];
    Decl::object("kubernetes.DRADevice", fields)
});

static ENV: LazyLock<Env> =
    LazyLock::new(|| Env::new([("device", DEVICE.to_type())]).with_extension(Extension::Bindings));

/// A compiled selector of devices.
#[derive(Debug)]
pub struct Selector(Program);

/// An expression that is not a valid selector.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectorError {
    /// The expression is invalid, or its result is not boolean.
    #[error("{0}")]
    Invalid(String),
    /// The estimated cost exceeds the limit of one expression.
    #[error("too complex, exceeds cost limit")]
    TooComplex,
}

impl Selector {
    /// Compiles an expression.
    ///
    /// # Errors
    /// The expression is invalid or too expensive; the texts are upstream's.
    pub fn compile(text: &str) -> Result<Selector, SelectorError> {
        let program =
            ENV.compile(text).map_err(|error| SelectorError::Invalid(format!("compilation failed: {error}")))?;
        match program.result() {
            Type::Bool | Type::Dyn if program.estimate(&DEVICE).max > PER_CALL_LIMIT => Err(SelectorError::TooComplex),
            Type::Bool | Type::Dyn => Ok(Selector(program)),
            other => Err(SelectorError::Invalid(format!("must evaluate to bool or the unknown type, not {other}"))),
        }
    }

    /// Evaluates the selector for the value of a device, which [`device`] creates.
    ///
    /// # Errors
    /// The evaluation failed, for example because the device lacks an attribute.
    pub fn matches(&self, device: &Value<'_>) -> Result<bool, RunError> {
        match Activation::new(&[("device", device.clone())], u64::MAX).run(&self.0)? {
            Value::Bool(result) => Ok(result),
            other => Err(RunError::Failed(format!("expression returned {}, expected bool", other.type_name()))),
        }
    }
}

/// Creates the value of a device: driver, and attributes and capacities by domain. Names without a domain are in the
/// driver's own. The map of a domain without entries is empty, not missing.
///
/// # Errors
/// An attribute or capacity has an unsupported value.
pub fn device(driver: &str, attributes: &Json, capacity: &Json, multiple: bool) -> EvalResult {
    Ok(Value::map([
        ("driver", driver.to_owned().into()),
        ("attributes", by_domain(driver, attributes, attribute)?),
        ("capacity", by_domain(driver, capacity, amount)?),
        ("allowMultipleAllocations", multiple.into()),
    ]))
}

type EvalResult = Result<Value<'static>, RunError>;

fn by_domain(driver: &str, values: &Json, read: fn(&Json) -> EvalResult) -> EvalResult {
    let mut domains: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (name, value) in values.as_object().into_iter().flatten() {
        let (domain, id) = name.split_once('/').unwrap_or((driver, name));
        let value = read(value).map_err(|error| RunError::failed(format!("{name}: {error}")))?;
        domains.entry(domain).or_default().push((id.to_owned().into(), value));
    }
    let map = |entries, default| Value::Map(Map::new(entries, default, None));
    let entries = domains.into_iter().map(|(domain, values)| (domain.to_owned().into(), map(values, None))).collect();
    Ok(map(entries, Some(map(Vec::new(), None))))
}

fn attribute(value: &Json) -> EvalResult {
    let kind = value.as_object().and_then(|kinds| kinds.iter().next());
    match kind.map(|(kind, value)| (kind.as_str(), Value::from(value))) {
        Some(("version", Value::String(text))) => Ok(Opaque::Semver(Semver::parse(&text)?).into()),
        Some(("string", Value::String(text))) => Ok(text.to_string().into()),
        Some(("int", Value::Int(n))) => Ok(Value::Int(n)),
        Some(("bool", Value::Bool(b))) => Ok(b.into()),
        _ => Err(RunError::failed("unsupported attribute value")),
    }
}

fn amount(value: &Json) -> EvalResult {
    let text = value["value"].as_str().unwrap_or_default();
    Ok(Opaque::Quantity(Quantity::parse(text).map_err(RunError::failed)?).into())
}
