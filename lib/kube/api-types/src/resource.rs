//! The identity of a collection in the Kubernetes API, and the URL paths that belong to it.

/// A group, version and resource, with its kind and scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Resource<'a> {
    /// API group, empty for core.
    pub group: &'a str,
    pub version: &'a str,
    /// Lower-case plural, as in paths.
    pub plural: &'a str,
    pub kind: &'a str,
    pub namespaced: bool,
}

impl<'a> Resource<'a> {
    pub const fn new(group: &'a str, version: &'a str, plural: &'a str, kind: &'a str, namespaced: bool) -> Self {
        Resource { group, version, plural, kind, namespaced }
    }

    /// Returns an apiVersion such as `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.to_owned() } else { format!("{}/{}", self.group, self.version) }
    }

    /// Builds the URL path of a collection, object or subresource. Cluster-scoped resources ignore `namespace`.
    pub fn path(&self, namespace: Option<&str>, name: Option<&str>, subresource: Option<&str>) -> String {
        let mut path = if self.group.is_empty() {
            format!("/api/{}", self.version)
        } else {
            format!("/apis/{}/{}", self.group, self.version)
        };
        if self.namespaced
            && let Some(namespace) = namespace
            && !namespace.is_empty()
        {
            path.push_str("/namespaces/");
            path.push_str(namespace);
        }
        for part in [Some(self.plural), name, subresource].into_iter().flatten() {
            path.push('/');
            path.push_str(part);
        }
        path
    }
}
