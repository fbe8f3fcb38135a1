//! The keywords that restrict values beyond their type. Most schemas have none of them.

use std::sync::{Arc, OnceLock};

use apimachinery::strict::canonical_number;
use apimachinery::tree::{at, bool_at, int_at, items, str_at};
use cel::{Regex, RegexError};
use serde_json::{Number, Value};

use super::formats::{self, Format};
use super::node::{Compiler, Node, Type, canonical};

const KEYWORDS: &str = "allOf anyOf enum maxItems maxLength maxProperties maximum minItems minLength minProperties \
                        minimum multipleOf not oneOf pattern";

#[derive(Default)]
pub struct Constraints {
    /// The format with its name as the schema spells it, if it is a known one.
    pub format: Option<(Box<str>, Format)>,
    pub pattern: Option<Arc<Pattern>>,
    /// The values of `enum`. An empty list allows all.
    pub allowed: Box<[Value]>,
    pub minimum: Option<Bound>,
    pub maximum: Option<Bound>,
    pub multiple_of: Option<Number>,
    pub length: Size,
    pub items: Size,
    pub properties: Size,
    pub all_of: Box<[Arc<Node>]>,
    pub any_of: Box<[Arc<Node>]>,
    pub one_of: Box<[Arc<Node>]>,
    pub not: Option<Arc<Node>>,
}

pub struct Bound {
    pub limit: Number,
    pub exclusive: bool,
}

/// The limits for a number of characters, items or properties.
#[derive(Clone, Copy, Default)]
pub struct Size {
    pub min: usize,
    pub max: Option<usize>,
}

impl Constraints {
    /// Returns `None` for a schema without constraints.
    pub fn compile(compiler: &mut Compiler, schema: &Value, ty: Type) -> Option<Self> {
        let name = str_at(schema, &["format"]);
        let format =
            formats::find(if matches!(ty, Type::IntOrString | Type::Unspecified) { "" } else { ty.name() }, name);
        if format.is_none() && KEYWORDS.split(' ').all(|keyword| schema.get(keyword).is_none()) {
            return None;
        }
        let number = |keyword: &str| schema[keyword].as_number().cloned().map(canonical_number);
        let bound = |limit, flag: &str| Some(Bound { limit: number(limit)?, exclusive: bool_at(schema, &[flag]) });
        let count = |keyword: &str| int_at(schema, &[keyword]).map(|count| usize::try_from(count).unwrap_or(0));
        let size = |min, max| Size { min: count(min).unwrap_or(0), max: count(max) };
        let [all_of, any_of, one_of] = ["allOf", "anyOf", "oneOf"]
            .map(|junctor| items(schema, &[junctor]).iter().map(|nested| compiler.node(nested)).collect());
        Some(Self {
            format: format.map(|format| (name.into(), format)),
            pattern: schema["pattern"].as_str().map(|text| compiler.pattern(text)),
            allowed: items(schema, &["enum"]).iter().map(canonical).collect(),
            minimum: bound("minimum", "exclusiveMinimum"),
            maximum: bound("maximum", "exclusiveMaximum"),
            multiple_of: number("multipleOf"),
            length: size("minLength", "maxLength"),
            items: size("minItems", "maxItems"),
            properties: size("minProperties", "maxProperties"),
            all_of,
            any_of,
            one_of,
            not: at(schema, &["not"]).map(|nested| compiler.node(nested)),
        })
    }
}

/// A regular expression, which is compiled when the first value meets it.
pub struct Pattern {
    pub text: Box<str>,
    compiled: OnceLock<Result<Regex, RegexError>>,
}

impl Pattern {
    pub fn new(text: &str) -> Self {
        Self { text: text.into(), compiled: OnceLock::new() }
    }

    pub fn is_match(&self, value: &str) -> Result<bool, &RegexError> {
        self.compiled.get_or_init(|| Regex::of_schema(&self.text)).as_ref().map(|regex| regex.is_match(value))
    }
}
