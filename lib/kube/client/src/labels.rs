//! A compact representation of a cached object's labels, against which label selectors can be matched.

use apimachinery::selector::LabelSelector;
use serde_json::{Map, Value};

/// Labels packed into one string. A JSON map would need 600 bytes for even one label, and a list request with a
/// selector would have to follow three pointers for every object.
#[derive(Clone, Debug, Default)]
pub struct Labels {
    text: Box<str>,
    /// For each label, in the order of the keys: the offsets in `text` of its key, of its value and of its end.
    offsets: Box<[[usize; 3]]>,
}

impl Labels {
    /// Leaves out values that are not strings, as selectors do.
    pub fn new(map: Option<&Map<String, Value>>) -> Self {
        let mut text = String::new();
        let pairs = map.into_iter().flatten().filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)));
        let offsets = pairs.map(|(key, value)| {
            let start = text.len();
            text.extend([key, value]);
            [start, start + key.len(), text.len()]
        });
        Self { offsets: offsets.collect(), text: text.into() }
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        let found = self.offsets.binary_search_by(|&[start, value, _]| self.text[start..value].cmp(key)).ok()?;
        let [_, value, end] = self.offsets[found];
        Some(&self.text[value..end])
    }

    pub fn are_selected_by(&self, selector: &LabelSelector) -> bool {
        selector.matches_by(|key| self.get(key))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn selectors_see_what_they_see_in_the_map() {
        let objects = [
            json!(null),
            json!({}),
            json!({"a": ""}),
            json!({"ab": "c", "a": "bc", "B": "7"}),
            json!({"a": null, "ab": 1, "b": "c"}),
        ];
        let selectors = ["", "a", "!a", "a=", "a=bc", "ab=c", "abc", "a!=bc", "b in (c,d)", "B>6", "a,ab,B"];
        for (object, text) in objects.iter().flat_map(|object| selectors.map(|text| (object, text))) {
            let selector = LabelSelector::parse(text).expect(text);
            let selected = Labels::new(object.as_object()).are_selected_by(&selector);
            assert_eq!(selected, selector.matches(object.as_object()), "{text:?} on {object}");
        }
    }
}
