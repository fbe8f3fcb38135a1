//! The identity of a caller, as established by authentication.

use std::collections::BTreeMap;

/// Key in a user's `extra` that identifies the credential.
pub const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";

/// An authenticated (or anonymous) caller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserInfo {
    pub name: String,
    /// Empty if the authenticator provides no UID.
    pub uid: String,
    /// Group names, system:authenticated or system:unauthenticated included.
    pub groups: Vec<String>,
    /// Additional attributes from the authenticator, such as a token's pod.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl UserInfo {
    /// Creates a user and adds the group `system:authenticated`.
    pub fn authenticated(name: impl Into<String>, groups: impl IntoIterator<Item = String>) -> Self {
        let mut groups: Vec<String> = groups.into_iter().collect();
        if !groups.iter().any(|g| g == "system:authenticated") {
            groups.push("system:authenticated".into());
        }
        Self { name: name.into(), groups, ..Self::default() }
    }

    pub fn anonymous() -> Self {
        Self { name: "system:anonymous".into(), groups: vec!["system:unauthenticated".into()], ..Self::default() }
    }

    /// Returns the identity for the server's own writes, such as bootstrap objects.
    pub fn loopback() -> Self {
        Self::authenticated("system:apiserver", ["system:masters".to_string()])
    }

    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }
}
