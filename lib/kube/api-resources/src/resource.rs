//! The description of an API resource: its names, verbs, subresources, storage location and REST semantics.

use std::borrow::Cow;

use apimachinery::schema::{TypeRef, builtin};
use apimachinery::{defaults, meta};
use serde_json::Value;

use crate::custom::Custom;
use crate::errors::{ApiError, group_resource};
use crate::strategy::{Context, Strategy};

/// A name that is either compiled in, and then free to clone, or made at run time.
pub type Name = Cow<'static, str>;

/// Group, version and kind, in that order.
pub type Gvk<'a> = (&'a str, &'a str, &'a str);

/// An API verb, as used by RBAC rules and discovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Verb {
    Create,
    Delete,
    DeleteCollection,
    Get,
    List,
    Patch,
    Update,
    Watch,
}

impl Verb {
    pub const ALL: &[Verb] = &[
        Verb::Create,
        Verb::Delete,
        Verb::DeleteCollection,
        Verb::Get,
        Verb::List,
        Verb::Patch,
        Verb::Update,
        Verb::Watch,
    ];

    /// The lower-case name, as in RBAC rules and discovery documents.
    pub fn name(self) -> &'static str {
        match self {
            Verb::Create => "create",
            Verb::Delete => "delete",
            Verb::DeleteCollection => "deletecollection",
            Verb::Get => "get",
            Verb::List => "list",
            Verb::Patch => "patch",
            Verb::Update => "update",
            Verb::Watch => "watch",
        }
    }
}

/// A path below an object, such as status or log. It does not name its parent, so resources can share it.
#[derive(Debug)]
pub struct Subresource {
    pub name: &'static str,
    /// Kind of the request and response bodies, if it is not the parent's.
    pub body: Option<Gvk<'static>>,
    /// Older group versions of that kind that requests may still use.
    pub legacy_versions: &'static [&'static str],
    pub verbs: &'static [Verb],
    /// The server has a dedicated handler for it. Otherwise it is read and updated like its parent, and the strategy
    /// decides which fields it may change.
    pub has_handler: bool,
}

impl Subresource {
    /// Describes a subresource that updates part of its parent through the generic GET, PUT and PATCH.
    pub const fn part(name: &'static str) -> Self {
        Self {
            name,
            body: None,
            legacy_versions: &[],
            verbs: &[Verb::Get, Verb::Patch, Verb::Update],
            has_handler: false,
        }
    }

    /// Describes a subresource with a dedicated handler in the server.
    pub const fn handler(name: &'static str, verbs: &'static [Verb]) -> Self {
        Self { verbs, has_handler: true, ..Self::part(name) }
    }

    pub const fn with_body(self, group: &'static str, version: &'static str, kind: &'static str) -> Self {
        Self { body: Some((group, version, kind)), ..self }
    }

    /// Returns the kind of the request and response bodies.
    pub fn gvk<'a>(&self, parent: &'a Resource) -> Gvk<'a> {
        self.body.unwrap_or((parent.group(), parent.version(), parent.kind()))
    }
}

/// The identity of a resource, as it appears in request paths.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GroupVersionResource {
    pub group: Name,
    pub version: Name,
    pub resource: Name,
}

/// The part of the server that answers requests for a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    Storage,
    /// A POST returns the object with its status filled in.
    Review,
    /// A POST binds a pod to a node, like pods/binding.
    Binding,
    /// Objects are computed from health checks on every read.
    ComponentStatus,
}

/// One served version of an API resource.
#[derive(Clone)]
pub struct Resource {
    pub gvr: GroupVersionResource,
    pub kind: Name,
    pub singular: String,
    pub namespaced: bool,
    pub short_names: Vec<String>,
    /// Groupings for kubectl, such as `all`.
    pub categories: Vec<String>,
    /// Empty for the server's internal records, which are stored but not served.
    pub verbs: &'static [Verb],
    pub subresources: &'static [Subresource],
    pub strategy: &'static Strategy,
    pub backend: Backend,
    /// Key prefix below /registry/, the same as upstream's.
    pub storage: Name,
    /// Group of the stored objects, by which the encryption configuration selects them.
    pub storage_group: Name,
    /// The version that objects are written in, for a built-in kind whose versions differ in nothing but their name.
    pub stored_as: Option<&'static str>,
    /// Objects expire after `--event-ttl`.
    pub has_ttl: bool,
    /// A PUT creates the object if it does not exist.
    pub allow_create_on_update: bool,
    /// A PUT may omit metadata.resourceVersion.
    pub allow_unconditional_update: bool,
    /// A DELETE responds with the removed object instead of a Status.
    pub return_deleted_object: bool,
    /// Objects hold cluster IPs and node ports, which the server allocates and releases.
    pub allocates_addresses: bool,
    /// Absent for built-in resources.
    pub custom: Option<Custom>,
}

impl Resource {
    /// Describes a namespaced resource that supports every verb and is stored under its plural name.
    pub fn new(
        group: impl Into<Name>,
        version: impl Into<Name>,
        plural: impl Into<Name>,
        kind: impl Into<Name>,
        strategy: &'static Strategy,
    ) -> Self {
        let gvr = GroupVersionResource { group: group.into(), version: version.into(), resource: plural.into() };
        let kind = kind.into();
        Self {
            singular: kind.to_lowercase(),
            namespaced: true,
            short_names: Vec::new(),
            categories: Vec::new(),
            verbs: Verb::ALL,
            subresources: &[],
            strategy,
            backend: Backend::Storage,
            storage: gvr.resource.clone(),
            storage_group: gvr.group.clone(),
            stored_as: None,
            has_ttl: false,
            allow_create_on_update: false,
            allow_unconditional_update: true,
            return_deleted_object: false,
            allocates_addresses: false,
            custom: None,
            gvr,
            kind,
        }
    }

    /// Returns the API group, which is empty for the core group.
    pub fn group(&self) -> &str {
        &self.gvr.group
    }

    pub fn version(&self) -> &str {
        &self.gvr.version
    }

    pub fn plural(&self) -> &str {
        &self.gvr.resource
    }

    pub fn kind(&self) -> &str {
        &self.kind
    }

    /// Returns `plural` or `plural.group`, as error messages name a resource.
    pub fn group_resource(&self) -> String {
        group_resource(self.group(), self.plural())
    }

    /// Returns `version` or `group/version`, as in an object's apiVersion.
    pub fn api_version(&self) -> String {
        if self.group().is_empty() {
            self.version().to_string()
        } else {
            format!("{}/{}", self.group(), self.version())
        }
    }

    pub fn subresource(&self, name: &str) -> Option<&'static Subresource> {
        self.subresources.iter().find(|s| s.name == name)
    }

    /// Returns true if objects of this resource are never stored.
    pub fn is_virtual(&self) -> bool {
        self.backend != Backend::Storage
    }

    /// Returns the type of the objects, for field management and patches.
    pub fn schema(&self) -> Option<TypeRef<'_>> {
        match &self.custom {
            Some(custom) => Some(custom.schema().ty()),
            None => builtin().kind(self.group(), self.version(), self.kind()),
        }
    }

    /// Returns the type for protobuf messages, which custom resources do not have.
    pub fn protobuf_type(&self) -> Option<TypeRef<'_>> {
        if self.custom.is_some() { None } else { self.schema() }
    }

    pub fn has_conversion_webhook(&self) -> bool {
        self.custom.as_ref().is_some_and(Custom::has_webhook)
    }

    /// Checks that the resource accepts new objects.
    ///
    /// # Errors
    /// 403 while the definition of a custom resource is being deleted.
    pub fn check_creatable(&self, name: &str) -> Result<(), ApiError> {
        self.custom.as_ref().map_or(Ok(()), |custom| custom.definition.check_creatable(name))
    }

    /// Tells whether both are versions of the same stored objects.
    pub fn is_equivalent(&self, other: &Resource) -> bool {
        self.storage == other.storage && self.kind == other.kind
    }

    /// Converts an object of this resource to an [equivalent](Self::is_equivalent) one, which may call a webhook.
    ///
    /// # Errors
    /// The conversion webhook of a custom resource fails. Built-in resources always convert.
    pub async fn convert(&self, mut object: Value, to: &Resource) -> Result<Value, ApiError> {
        if self.gvr == to.gvr {
            return Ok(object);
        }
        if let Some(custom) = &to.custom {
            return custom.convert(object).await;
        }
        if let Some(stored) = (self.strategy.convert_to_storage)(&object) {
            object = stored;
        }
        to.read_stored(&mut object);
        Ok(object)
    }

    /// Converts a built-in object to its storage version. Returns `None` if it is stored as it is served.
    pub fn stored_form(&self, object: &Value) -> Option<Value> {
        let Some(version) = self.stored_as.filter(|version| *version != self.version()) else {
            return self.strategy.stored_form(object);
        };
        let mut stored = object.clone();
        stored["apiVersion"] = format!("{}/{version}", self.group()).into();
        Some(stored)
    }

    /// Converts a built-in object from the store to this version. Returns true if a write would change its version.
    pub fn read_stored(&self, object: &mut Value) -> bool {
        (self.strategy.convert_from_storage)(object);
        let Some(version) = self.stored_as.filter(|_| object.is_object()) else { return false };
        let is_stale = meta::group_version(meta::api_version(object)).1 != version;
        object["apiVersion"] = self.api_version().into();
        is_stale
    }

    /// Applies the defaults of the schema and of the strategy.
    ///
    /// A create does this once, before field management and admission. An admission plugin that adds fields must
    /// therefore default them itself.
    pub fn set_defaults(&self, object: &mut Value) {
        if let Some(custom) = &self.custom {
            custom.schema().set_defaults(object);
            return;
        }
        let ty = self.schema();
        if let Some(ty) = ty {
            defaults::apply(ty, object);
        }
        (self.strategy.defaults)(object);
        if let Some(ty) = ty {
            defaults::complete(ty, object);
        }
    }

    /// Drops the fields whose feature gates are off. Precedes the strategy, so that they count as no change.
    pub fn drop_disabled_fields(&self, cx: &Context<'_>, new: &mut Value, old: Option<&Value>) {
        if self.custom.is_none()
            && let Some(ty) = self.schema()
        {
            crate::strategy::drop_disabled_fields(cx, ty, new, old);
        }
    }

    /// Normalizes empty and unset fields according to the schema, so that equal objects have equal JSON.
    ///
    /// Every write needs this last, even after defaulting: strategies and admission plugins write empty fields and
    /// partial structs. Objects stored by earlier releases may differ in the same way. In custom
    /// resources, empty and unset are different.
    pub fn canonicalize(&self, object: &mut Value) {
        if self.custom.is_none()
            && let Some(ty) = self.schema()
        {
            defaults::omit_empty(ty, object);
            defaults::complete(ty, object);
        }
    }

    /// Validates a new object, or an update of `old`, including the metadata.
    ///
    /// # Errors
    /// 422 Invalid, with each field error as a cause.
    pub fn validate(
        &self,
        cx: &Context<'_>,
        sub: Option<&str>,
        new: &Value,
        old: Option<&Value>,
    ) -> Result<(), ApiError> {
        let mut errors = match old {
            Some(old) => self.strategy.validate_update(sub, new, old),
            None => self.strategy.validate_create(new),
        };
        if let Some(custom) = &self.custom {
            errors.extend(custom.validate(cx, sub, new, old));
        }
        if errors.is_empty() {
            Ok(())
        } else {
            Err(ApiError::invalid(self.group(), self.kind(), meta::name(new), &errors))
        }
    }

    /// Prunes and defaults a custom resource as reading it from the store would. The last step before it is written.
    pub fn coerce(&self, object: &mut Value) {
        if let Some(custom) = &self.custom {
            custom.schema().coerce(object);
        }
    }
}

impl std::fmt::Debug for Resource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.group_resource())
    }
}
