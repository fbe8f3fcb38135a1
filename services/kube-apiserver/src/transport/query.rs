//! Query strings.

use api_resources::errors::ApiError;
use percent_encoding::percent_decode_str;
use url::form_urlencoded;

/// The parameters of a query string, in order; a parameter may repeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query(Vec<(String, String)>);

impl Query {
    /// Parses `a=b&c`, with `+` and `%xx` decoded.
    pub fn parse(text: Option<&str>) -> Self {
        Self(form_urlencoded::parse(text.unwrap_or_default().as_bytes()).into_owned().collect())
    }

    /// The first value, or an empty string.
    pub fn get(&self, key: &str) -> &str {
        self.0.iter().find(|(k, _)| k == key).map_or("", |(_, v)| v)
    }

    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(key, _)| key.as_str())
    }

    pub fn has(&self, key: &str) -> bool {
        self.0.iter().any(|(k, _)| k == key)
    }

    /// Parses an optional integer. Fails with 400 and the message of Go's strconv, as upstream does.
    pub fn number(&self, key: &str) -> Result<Option<i64>, ApiError> {
        let text = self.get(key);
        let invalid = |_| ApiError::bad_request(format!("strconv.ParseInt: parsing {text:?}: invalid syntax"));
        if text.is_empty() { Ok(None) } else { text.parse().map(Some).map_err(invalid) }
    }

    pub fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(k, _)| k == key).map(|(_, v)| v.as_str())
    }

    /// Reads a boolean as upstream does: true if present, unless it is `false` or `0`.
    pub fn flag(&self, key: &str) -> bool {
        self.0
            .iter()
            .find(|(k, _)| k == key)
            .is_some_and(|(_, v)| !matches!(v.to_ascii_lowercase().as_str(), "false" | "0"))
    }
}

/// Undoes percent encoding; malformed escapes stay as they are.
pub fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing() {
        let q = Query::parse(Some("a=b%20c&watch&x=1&x=2&p=a+b&bad=%zz&w=false"));
        assert_eq!(q.get("a"), "b c");
        assert_eq!(q.get("p"), "a b");
        assert_eq!(q.get("bad"), "%zz");
        assert_eq!(q.all("x").collect::<Vec<_>>(), ["1", "2"]);
        assert!(q.flag("watch") && !q.flag("w") && !q.flag("none"));
    }
}
