//! Reads query parameters, with errors that name them.

use std::fmt::Display;
use std::str::FromStr;

use api_resources::errors::ApiError;
use apimachinery::selector::LabelSelector;

use crate::transport::query::Query;

/// What clients add to any list. As a server may, we ignore `limit`.
const COMMON: [&str; 4] = ["includeObject", "limit", "pretty", "timeout"];

pub fn invalid(name: &str, why: impl Display) -> ApiError {
    ApiError::bad_request(format!("{name}: {why}"))
}

/// Refuses other parameters than these, since a misspelt filter would give too much.
pub fn check_known(query: &Query, known: &[&str]) -> Result<(), ApiError> {
    match query.keys().find(|key| !known.contains(key) && !COMMON.contains(key)) {
        Some(key) => Err(invalid(key, format_args!("unknown parameter; there are {}", known.join(", ")))),
        None => Ok(()),
    }
}

/// An empty parameter counts as absent.
pub fn optional<T: FromStr<Err: Display>>(query: &Query, name: &str) -> Result<Option<T>, ApiError> {
    let text = Some(query.get(name)).filter(|text| !text.is_empty());
    text.map(|text| text.parse().map_err(|error| invalid(name, error))).transpose()
}

pub fn repeated(query: &Query, name: &str) -> Vec<String> {
    query.all(name).filter(|text| !text.is_empty()).map(str::to_owned).collect()
}

pub fn selector(query: &Query, name: &str) -> Result<LabelSelector, ApiError> {
    LabelSelector::parse(query.get(name)).map_err(|error| invalid(name, error))
}
