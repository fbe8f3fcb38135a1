//! The interface between the `authorizer` library and the host's authorization.

/// The host's authorization, on behalf of the user who made the request.
pub trait Authorizer: Sync {
    fn authorize(&self, check: &AccessCheck) -> Decision;
}

/// The attributes of an authorization request. Fields that an expression did not set are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessCheck {
    /// Namespace and name of a service account that takes the place of the request's user.
    pub service_account: Option<(String, String)>,
    pub verb: String,
    /// The path of a non-resource request. If it is set, the fields below are empty.
    pub path: Option<String>,
    pub group: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
    /// The unparsed text, which may be invalid.
    pub field_selector: String,
    /// The unparsed text, which may be invalid.
    pub label_selector: String,
}

/// The answer of an [`Authorizer`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    pub allowed: bool,
    pub reason: String,
    pub error: Option<String>,
}
