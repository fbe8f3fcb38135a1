//! The `authorizer` library: builders of an authorization check, and its decision.
//!
//! Mirrors `Authz` and `AuthzSelectors` in `k8s.io/apiserver/pkg/cel/library`.

use apimachinery::names::{dns1123_label, dns1123_subdomain};

use super::CostClass::{self, Selector, Unit};
use super::{EvalResult, Row, fail, no_such_overload, owned};
use crate::authorizer::{AccessCheck, Decision};
use crate::error::RunError;
use crate::types::Type;
use crate::value::{Check, Opaque, Value};

pub const ROWS: &[Row] = &[
    ("Authorizer.serviceAccount(string, string): Authorizer", Unit, service_account),
    ("Authorizer.path(string): PathCheck", Unit, |v| {
        required(v, "path").and_then(|()| set(v, Type::PathCheck, |it| it.path.get_or_insert_default()))
    }),
    ("Authorizer.group(string): GroupCheck", Unit, |v| set(v, Type::GroupCheck, |it| &mut it.group)),
    ("GroupCheck.resource(string): ResourceCheck", Unit, |v| {
        required(v, "resource").and_then(|()| refine(v, |it| &mut it.resource))
    }),
    ("ResourceCheck.subresource(string): ResourceCheck", Unit, |v| refine(v, |it| &mut it.subresource)),
    ("ResourceCheck.namespace(string): ResourceCheck", Unit, |v| refine(v, |it| &mut it.namespace)),
    ("ResourceCheck.name(string): ResourceCheck", Unit, |v| refine(v, |it| &mut it.name)),
    ("ResourceCheck.fieldSelector(string): ResourceCheck", Selector, |v| refine(v, |it| &mut it.field_selector)),
    ("ResourceCheck.labelSelector(string): ResourceCheck", Selector, |v| refine(v, |it| &mut it.label_selector)),
    ("PathCheck.check(string): Decision", CostClass::Check, check),
    ("ResourceCheck.check(string): Decision", CostClass::Check, check),
    ("Decision.allowed(): bool", Unit, |v| Ok(decision(v)?.allowed.into())),
    ("Decision.reason(): string", Unit, |v| Ok(owned(&decision(v)?.reason))),
    ("Decision.errored(): bool", Unit, |v| Ok(decision(v)?.error.is_some().into())),
    ("Decision.error(): string", Unit, |v| Ok(owned(decision(v)?.error.as_deref().unwrap_or_default()))),
];

type Field = fn(&mut AccessCheck) -> &mut String;

fn receiver<'a>(v: &[Value<'a>]) -> Result<Check<'a>, RunError> {
    if let Some(Opaque::Check(check)) = v[0].opaque() { Ok(check.clone()) } else { no_such_overload() }
}

fn decision<'v>(v: &'v [Value<'_>]) -> Result<&'v Decision, RunError> {
    if let Some(Opaque::Decision(decision)) = v[0].opaque() { Ok(decision) } else { no_such_overload() }
}

fn required(v: &[Value<'_>], name: &str) -> Result<(), RunError> {
    if v[1].text()?.trim().is_empty() { fail(format!("{name} must not be empty")) } else { Ok(()) }
}

fn set<'a>(v: &[Value<'a>], stage: Type, field: Field) -> EvalResult<'a> {
    let mut check = Check { stage, ..receiver(v)? };
    v[1].text()?.clone_into(field(&mut check.attributes));
    Ok(Opaque::Check(check).into())
}

fn refine<'a>(v: &[Value<'a>], field: Field) -> EvalResult<'a> {
    set(v, Type::ResourceCheck, field)
}

fn service_account<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    let mut check = receiver(v)?;
    let namespace = v[1].text()?;
    let name = v[2].text()?;
    if !dns1123_subdomain(name).is_empty() {
        return fail("Invalid service account name");
    }
    if !dns1123_label(namespace).is_empty() {
        return fail("Invalid service account namespace");
    }
    check.attributes.service_account = Some((namespace.to_owned(), name.to_owned()));
    Ok(Opaque::Check(check).into())
}

fn check<'a>(v: &[Value<'a>]) -> EvalResult<'a> {
    let Check { authorizer, attributes, .. } = receiver(v)?;
    Ok(Opaque::Decision(authorizer.authorize(&AccessCheck { verb: v[1].text()?.to_owned(), ..attributes })).into())
}
