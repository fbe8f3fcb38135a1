//! Installs CustomResourceDefinitions (CRDs) and keeps them current.
//!
//! The API server prunes the fields that a CRD's schema does not list. A CRD must therefore be updated together with
//! the software, and must never be replaced by an older one while several releases run side by side.
//!
//! The installer marks each CRD that it writes with a label and three annotations, from which [`CrdInstaller::decide`]
//! later determines whether the CRD may be overwritten.

use std::time::Duration;

use api_types::{ObjectMeta, impl_object};
use apimachinery::meta;
use client::Client;
use client::resource::CUSTOMRESOURCEDEFINITIONS;
use daemon::backoff::Backoff;
use semver::Version;
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tracing::info;

use crate::{Action, Api, Controller, Error, Informer, WorkQueue};

/// The interval at which the definitions are checked without an event. Events alone are not enough, because an informer
/// reports nothing about a definition that is created and deleted between two of its lists.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// The label that names the component that manages an object.
pub const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
/// The annotation with the release that last wrote the CRD. The full key of each annotation is `GROUP/NAME`, where
/// `GROUP` is the installer's API group.
const RELEASE: &str = "release";
/// The annotation with the SHA-256 of the definition that was last written.
const DIGEST: &str = "digest";
/// The annotation with the `metadata.generation` that the CRD had after the installer's last write. If the CRD's
/// generation is now higher, someone else has changed the spec.
const GENERATION: &str = "generation";

/// The metadata of a CustomResourceDefinition, which is all that the installer's informers cache.
#[derive(Clone, Debug, Deserialize)]
pub struct CustomResourceDefinition {
    pub metadata: ObjectMeta,
}

impl_object!(CustomResourceDefinition, CUSTOMRESOURCEDEFINITIONS);

/// A CRD together with its spec, which is too large to cache.
#[derive(Deserialize)]
struct InstalledDefinition {
    metadata: ObjectMeta,
    spec: Value,
}

impl_object!(InstalledDefinition, CUSTOMRESOURCEDEFINITIONS);

/// What the installer does with a CRD that exists.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    UpToDate,
    Update,
    /// The CRD is left alone, for this reason.
    Leave(&'static str),
}

/// Creates, upgrades and re-creates the CRDs of one component.
///
/// The component needs permission to `create` CRDs, and to `get`, `list`, `watch` and `patch` its own by name.
pub struct CrdInstaller {
    client: Client,
    manager: &'static str,
    group: &'static str,
    release: &'static str,
}

impl CrdInstaller {
    /// Creates an installer for the component `manager`, whose own API group is `group`.
    ///
    /// The installer may also install the CRDs of other projects, which have other groups. It stops managing such a CRD
    /// as soon as someone else changes the spec. Changes to a CRD of `group` are reverted instead.
    pub fn new(client: &Client, manager: &'static str, group: &'static str) -> Self {
        CrdInstaller { client: client.clone(), manager, group, release: env!("CARGO_PKG_VERSION") }
    }

    /// Overrides the release of this build, for upgrade tests. `release` is a semantic version.
    #[must_use]
    pub fn release(mut self, release: &'static str) -> Self {
        self.release = release;
        self
    }

    /// Installs the definitions, and reinstalls any that is changed or deleted. Runs until it is dropped.
    ///
    /// To wait until a custom resource is served, wait for an informer of that resource to sync.
    pub async fn run(&self, definitions: &[Value]) {
        let queue = WorkQueue::new();
        let mut controller = Controller::with_queue("crd-installer", queue.clone()).backoff(Backoff::default());
        for definition in definitions {
            let name = meta::name(definition);
            queue.add(name.to_owned());
            // One watch for each name, since RBAC can limit a watch only to a single name.
            let installed = Informer::<CustomResourceDefinition>::builder(&self.client)
                .fields(format!("metadata.name={name}"))
                .start();
            controller = controller.watches_optional(&installed, |change| [change.object().metadata.name.clone()]);
        }
        let reconcile = async |name: String| {
            if let Some(definition) = definitions.iter().find(|definition| meta::name(definition) == name) {
                self.install(definition).await?;
            }
            Ok(Action::Requeue(RESYNC_INTERVAL))
        };
        controller.run(reconcile).await;
    }

    /// Returns true if the installer manages this CRD, so that the component may also delete it when it is unused.
    pub fn manages(&self, crd: &ObjectMeta) -> bool {
        // Either the label or the release annotation is enough, because earlier builds set only one of them.
        let is_marked = crd.label(MANAGED_BY) == Some(self.manager) || self.annotation(crd, RELEASE).is_some();
        let is_in_own_group = crd.name.split_once('.').is_some_and(|(_, group)| group == self.group);
        // If someone overwrites the CRD with `kubectl apply`, our label and annotations remain, but the generation
        // rises. The installer stops managing such a CRD, unless the CRD belongs to its own group.
        is_marked && (is_in_own_group || crd.generation <= self.recorded_generation(crd))
    }

    async fn install(&self, definition: &Value) -> Result<(), Error> {
        let name = meta::name(definition);
        let digest = hex::encode(Sha256::digest(definition.to_string()));
        let api = Api::<InstalledDefinition>::new(&self.client);
        let Some(found) = api.get("", name).await? else {
            let first_generation = 1;
            self.client
                .create(CUSTOMRESOURCEDEFINITIONS, None, &self.marked(definition, &digest, first_generation))
                .await?;
            info!(name, "created CustomResourceDefinition");
            return Ok(());
        };
        match self.decide(&found, definition, &digest) {
            Decision::UpToDate => {}
            Decision::Leave(reason) => info!(name, "not updating CustomResourceDefinition: {reason}"),
            Decision::Update => {
                let expected_generation = found.metadata.generation + 1;
                let updated = api.patch(&found, self.marked(definition, &digest, expected_generation)).await?;
                // The API server does not raise the generation if the spec turns out to be unchanged. In that case the
                // annotation that was just written is wrong, so correct it.
                if updated.metadata.generation != expected_generation {
                    let annotations = json!({self.key(GENERATION): updated.metadata.generation.to_string()});
                    api.patch(&updated, json!({"metadata": {"annotations": annotations}})).await?;
                }
                info!(name, "updated CustomResourceDefinition");
            }
        }
        Ok(())
    }

    /// Decides whether to update an installed CRD. `definition` is the CRD that this build wants to install, and
    /// `digest` is its SHA-256.
    fn decide(&self, installed: &InstalledDefinition, definition: &Value, digest: &str) -> Decision {
        let crd = &installed.metadata;
        let written_by = self.annotation(crd, RELEASE).and_then(|release| Version::parse(release).ok());
        let this_release = Version::parse(self.release).ok();
        // True if a build of this release wrote the CRD, and nobody has changed the spec since.
        let is_from_this_release = written_by == this_release
            && self.annotation(crd, DIGEST).is_some()
            && self.recorded_generation(crd) == crd.generation;
        let is_from_later_release = match (&written_by, &this_release) {
            (Some(theirs), Some(ours)) => theirs > ours,
            // A missing or invalid version counts as older than any valid version.
            (Some(_), None) => true,
            (None, _) => false,
        };
        if crd.is_terminating() {
            Decision::Leave("it is being deleted, and will be created again")
        } else if !self.manages(crd) {
            Decision::Leave("someone else has installed or changed it")
        } else if is_from_later_release {
            Decision::Leave("a later release has installed it")
        } else if is_from_this_release && self.annotation(crd, DIGEST) == Some(digest) {
            Decision::UpToDate
        } else if is_from_this_release && has_additional_fields(&installed.spec, &definition["spec"]) {
            // All builds between two releases have the same version. Fields are only ever added, so the build whose
            // schema has additional fields is the later one.
            Decision::Leave("a later build of this release has installed it")
        } else {
            Decision::Update
        }
    }

    /// Returns the definition with the installer's label and annotations.
    fn marked(&self, definition: &Value, digest: &str, generation: i64) -> Value {
        let mut marked = definition.clone();
        meta::set_label(&mut marked, MANAGED_BY, self.manager);
        meta::set_annotation(&mut marked, &self.key(RELEASE), self.release);
        meta::set_annotation(&mut marked, &self.key(DIGEST), digest);
        meta::set_annotation(&mut marked, &self.key(GENERATION), &generation.to_string());
        marked
    }

    /// Returns the generation after the installer's last write. A CRD without the annotation comes from an earlier
    /// build that created CRDs but never updated them, so the result for such a CRD is 1.
    fn recorded_generation(&self, crd: &ObjectMeta) -> i64 {
        self.annotation(crd, GENERATION).and_then(|generation| generation.parse().ok()).unwrap_or(1)
    }

    fn annotation<'a>(&self, crd: &'a ObjectMeta, name: &str) -> Option<&'a str> {
        crd.annotation(&self.key(name))
    }

    fn key(&self, name: &str) -> String {
        format!("{}/{name}", self.group)
    }
}

/// Returns true if a schema anywhere in `installed` lists a property that the same schema in `ours` lacks.
fn has_additional_fields(installed: &Value, ours: &Value) -> bool {
    match installed {
        Value::Array(items) => items.iter().enumerate().any(|(index, item)| has_additional_fields(item, &ours[index])),
        Value::Object(members) => {
            if let Some(Value::Object(properties)) = members.get("properties")
                && properties.keys().any(|name| ours["properties"].get(name).is_none())
            {
                return true;
            }
            members.iter().any(|(name, member)| has_additional_fields(member, &ours[name]))
        }
        _ => false,
    }
}
