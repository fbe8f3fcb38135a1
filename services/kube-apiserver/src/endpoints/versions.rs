//! The other versions of an object, for managers that own its fields in those.
//!
//! Field management is synchronous and a conversion webhook is not. So a run stops converting at the first object that
//! needs the webhook, and is repeated once its answer is known.

use api_resources::errors::ApiError;
use api_resources::registry::Registry;
use api_resources::resource::Resource;
use apimachinery::managed::Versions;
use apimachinery::meta;
use apimachinery::schema::TypeRef;
use serde_json::Value;
use std::cell::OnceCell;
use std::sync::Arc;

/// An object, and the apiVersion to convert it to.
type Question = (Value, String);

pub struct Equivalents<'a> {
    res: &'a Resource,
    registry: Arc<Registry>,
    answers: Vec<(Question, Value)>,
    open: OnceCell<Question>,
}

impl<'a> Equivalents<'a> {
    pub fn new(res: &'a Resource, registry: Arc<Registry>) -> Self {
        Self { res, registry, answers: Vec::new(), open: OnceCell::new() }
    }

    /// Tells whether the last run lacked a conversion.
    pub fn is_incomplete(&self) -> bool {
        self.open.get().is_some()
    }

    /// Calls the webhook for the conversion that the last run lacked.
    pub async fn complete(&mut self) -> Result<(), ApiError> {
        let Some(question) = self.open.take() else { return Ok(()) };
        let to = self.resource(&question.1).and_then(|to| to.custom.clone()).ok_or_else(ApiError::no_such_path)?;
        let answer = to.convert(question.0.clone()).await?;
        self.answers.push((question, answer));
        Ok(())
    }

    fn resource(&self, api_version: &str) -> Option<&Arc<Resource>> {
        // Where all versions are alike, this one stands in for those that are no longer served.
        let is_alike = self.res.stored_as.is_some();
        self.registry.equivalents(self.res).find(|resource| is_alike || resource.api_version() == api_version)
    }

    fn ask(&self, question: Question) -> Option<Value> {
        let answer = self.answers.iter().find(|(asked, _)| *asked == question).map(|(_, answer)| answer.clone());
        if answer.is_none() {
            self.open.get_or_init(|| question);
        }
        answer
    }
}

impl std::fmt::Debug for Equivalents<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.res.fmt(f)
    }
}

impl Versions for Equivalents<'_> {
    fn ty(&self, api_version: &str) -> Option<TypeRef<'_>> {
        self.resource(api_version)?.schema()
    }

    fn convert(&self, object: &Value, from: &str, to: &str) -> Option<Value> {
        let target = self.resource(to)?;
        match &target.custom {
            // The empty object before a creation is the same in every version.
            Some(custom) if custom.has_webhook() && !meta::api_version(object).is_empty() => {
                self.ask((object.clone(), to.to_owned()))
            }
            Some(custom) => Some(custom.relabel(object.clone())),
            None => {
                let stored = (self.resource(from)?.strategy.convert_to_storage)(object);
                let mut converted = stored.unwrap_or_else(|| object.clone());
                (target.strategy.convert_from_storage)(&mut converted);
                Some(converted)
            }
        }
    }
}
