//! A map from host names and wildcards to values, with a lookup that returns the most specific match first.

use std::collections::BTreeMap;

/// A map whose keys are host names, wildcards such as `*.example.com`, or empty for any host.
#[derive(Clone, Debug, Default)]
pub struct Hosts<T> {
    /// A wildcard is stored without its star (`.example.com`), so that it can be looked up by a suffix of a host name.
    values: BTreeMap<String, T>,
    /// The value for any host. It is not stored under an empty key in `values`, because comparing an empty string can
    /// be slow on CPUs with AVX-512.
    any: Option<T>,
    /// True if a star stands for one label, as in an Ingress. In Gateway API it stands for any number.
    is_single_label: bool,
}

impl<T: Default> Hosts<T> {
    pub fn single_label() -> Self {
        Hosts { values: BTreeMap::new(), any: None, is_single_label: true }
    }

    pub fn entry(&mut self, pattern: &str) -> &mut T {
        match pattern.trim_start_matches('*') {
            "" => self.any.get_or_insert_default(),
            key => self.values.entry(key.to_owned()).or_default(),
        }
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.values.values_mut().chain(&mut self.any)
    }

    /// Iterates over the values for a host, the most specific first.
    pub fn matching<'a>(&'a self, host: &str) -> impl Iterator<Item = &'a T> {
        // For `a.b.com`, the keys to try are `a.b.com`, `.b.com` and, if a star can match several labels, `.com`.
        let dots = host.bytes().enumerate().filter(|(_, byte)| *byte == b'.');
        let suffixes = dots.map(|(at, _)| &host[at..]).take(if self.is_single_label { 1 } else { usize::MAX });
        std::iter::once(host).chain(suffixes).filter_map(|key| self.values.get(key)).chain(&self.any)
    }
}

/// True if `pattern` matches every host that `other` matches. `other` is a host name or a pattern.
pub fn covers(pattern: &str, other: &str) -> bool {
    pattern.is_empty() || pattern == other || pattern.strip_prefix('*').is_some_and(|suffix| other.ends_with(suffix))
}
