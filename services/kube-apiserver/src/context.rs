//! Per-request state shared by handlers and admission plugins.

use crate::allocator;
use crate::audit::Record;
use crate::flowcontrol::large_lists;
use crate::metrics::Waits;
use crate::request_info::{Attributes, RequestInfo};
use crate::state::{Shared, State};
use crate::transport::negotiate::{self, Accepted, Form};
use crate::transport::query::Query;
use crate::user::UserInfo;
use api_resources::errors::{ApiError, FieldError};
use api_resources::strategy;
use component_helpers::resource::ResourceList;
use http::{HeaderMap, Method};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The context of a write, whether it comes from a client or from the server itself.
#[derive(Clone)]
pub struct Context<'a> {
    pub user: &'a UserInfo,
    /// The time of the request, RFC 3339 to the second; the same in every field this request sets.
    pub now: String,
    /// Nothing may be persisted or allocated.
    pub dry_run: bool,
    pub state: &'a State,
    /// Sent to the client as Warning headers.
    pub warnings: &'a Mutex<Vec<String>>,
    /// Quota usage charged to this request so far.
    pub charges: &'a Mutex<Charges>,
    /// `None` for the server's own writes.
    pub call: Option<&'a Call>,
}

impl Context<'_> {
    /// Adds a warning for the client, unless it is a duplicate.
    pub fn warn(&self, text: String) {
        self.for_strategy().warn(text);
    }

    /// Adds an annotation to the audit event, unless it has one with that key.
    pub fn annotate(&self, key: &str, value: &str) {
        if let Some(record) = self.call.and_then(|call| call.audit.as_ref()) {
            record.annotate(key, value);
        }
    }

    pub fn for_allocator(&self) -> allocator::Context<'_> {
        let State { storage, allocators, .. } = self.state;
        allocator::Context { storage, allocators, now: &self.now, dry_run: self.dry_run }
    }

    /// Returns the parts of the request that a strategy may use.
    pub fn for_strategy(&self) -> strategy::Context<'_> {
        let UserInfo { name, uid, groups, extra } = self.user;
        strategy::Context { user: strategy::User { name, uid, groups, extra }, now: &self.now, warnings: self.warnings }
    }
}

/// An authenticated request without its body.
pub struct Call {
    pub state: Shared,
    pub peer: std::net::SocketAddr,
    pub user: UserInfo,
    pub info: RequestInfo,
    pub method: Method,
    pub path: String,
    pub query: Query,
    pub headers: HeaderMap,
    /// RFC 3339 time used for every timestamp that this request sets.
    pub now: String,
    /// `None` if the request is not audited.
    pub audit: Option<Arc<Record>>,
    /// Sent to the client as Warning headers, even if the request fails.
    pub warnings: Arc<Mutex<Vec<String>>>,
    /// Quota usage charged so far. Outlives the call, so that it can be refunded if the request is rejected.
    pub charges: Arc<Mutex<Charges>>,
    pub waits: Arc<Waits>,
    pub large_list: large_lists::Permit,
}

impl Call {
    pub fn header(&self, name: http::HeaderName) -> Option<&str> {
        header(&self.headers, &name)
    }

    /// Negotiates the response format and validates `includeObject`.
    pub fn accepted(&self) -> Result<Accepted, ApiError> {
        let accepted = negotiate::accept(self.header(http::header::ACCEPT))?;
        let include = self.query.get("includeObject");
        if matches!(accepted.form, Form::Table(_)) && !matches!(include, "" | "None" | "Metadata" | "Object") {
            let error = FieldError::invalid("includeObject", include, "must be 'Metadata', 'Object', 'None', or empty");
            return Err(ApiError::bad_request(format!("Unable to convert to Table as requested: {error}")));
        }
        Ok(accepted)
    }

    pub fn dry_run(&self) -> Result<bool, ApiError> {
        let stages: Vec<&str> = self.query.all("dryRun").collect();
        if stages.iter().all(|stage| *stage == "All") {
            return Ok(!stages.is_empty());
        }
        let error = FieldError::not_supported("dryRun", stages, &["All"]);
        Err(ApiError::invalid("meta.k8s.io", self.options(), "", &[error]))
    }

    /// Returns the options kind to name in errors about query parameters.
    pub fn options(&self) -> &'static str {
        match self.method {
            http::Method::POST => "CreateOptions",
            http::Method::PUT => "UpdateOptions",
            http::Method::PATCH => "PatchOptions",
            _ => "DeleteOptions",
        }
    }

    pub fn context(&self, dry_run: bool) -> Context<'_> {
        let user = &self.user;
        let state = &self.state;
        let warnings = &*self.warnings;
        let charges = &*self.charges;
        Context { user, now: self.now.clone(), dry_run, state, warnings, charges, call: Some(self) }
    }

    /// Reports the body's unknown and duplicate fields, ahead of other warnings and even if the request fails.
    pub fn warn_of_fields(&self, warnings: Vec<String>) {
        self.warnings.lock().splice(..0, warnings);
    }

    pub fn attributes(&self) -> &Attributes {
        &self.info.attributes
    }
}

pub fn header<'a>(headers: &'a HeaderMap, name: &http::HeaderName) -> Option<&'a str> {
    headers.get(name).and_then(|v| v.to_str().ok())
}

/// Usage charged to a request so far, by namespace and name of the quota.
pub type Charges = BTreeMap<(String, String), ResourceList>;
