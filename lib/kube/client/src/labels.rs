//! A compact representation of a cached object's labels, against which label selectors can be matched.

use apimachinery::selector::LabelSelector;
use serde_json::{Map, Value};

/// Labels packed into one string. A JSON map would need 600 bytes for even one label, and matching a selector against
/// it would follow three pointers for every object in a list request.
#[derive(Clone, Debug, Default)]
pub struct Labels {
    text: Box<str>,
    /// The position of each label in `text`, sorted by key.
    offsets: Box<[LabelOffsets]>,
}

/// A label's key is `text[key..value]`, and its value is `text[value..end]`.
#[derive(Clone, Copy, Debug)]
struct LabelOffsets {
    key: usize,
    value: usize,
    end: usize,
}

impl Labels {
    /// Packs a JSON map, which iterates in key order. Leaves out values that are not strings, as selectors do.
    pub fn new(map: Option<&Map<String, Value>>) -> Self {
        let mut text = String::new();
        let pairs = map.into_iter().flatten().filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)));
        let mut offsets = Vec::with_capacity(map.map_or(0, Map::len));
        for (key, value) in pairs {
            let start = text.len();
            text.push_str(key);
            text.push_str(value);
            offsets.push(LabelOffsets { key: start, value: start + key.len(), end: text.len() });
        }
        Self { offsets: offsets.into(), text: text.into() }
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        let index = self.offsets.binary_search_by(|label| self.text[label.key..label.value].cmp(key)).ok()?;
        let label = self.offsets[index];
        Some(&self.text[label.value..label.end])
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
    fn selectors_match_packed_labels_like_the_json_map() {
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
