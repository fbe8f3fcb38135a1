//! The environment of admission policies, and of the match conditions of webhooks.
//!
//! Mirrors `compile.go` and `composition.go` in `k8s.io/apiserver/pkg/admission/plugin/cel`.

use crate::{CompileError, Env, Extension, Program, Type};

/// The cost budget of a policy's validations with one binding, or of one mutation (`RuntimeCELCostBudget`).
pub const BUDGET: u64 = 10_000_000;
/// The cost budget of a list of match conditions (`RuntimeCELCostBudgetMatchConditions`).
pub const MATCH_CONDITIONS_BUDGET: u64 = 2_500_000;

/// The purpose of an expression, which decides what it can read and must return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A validation or a match condition.
    Condition,
    Message,
    AuditValue,
    ApplyConfiguration,
    JsonPatch,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("compilation failed: {0}")]
    Compile(#[from] CompileError),
    #[error("must evaluate to {expected} but got {found}")]
    Result { expected: &'static str, found: String },
}

/// Compiles the expressions of one policy or webhook. Each can read the variables that were defined before it.
pub struct Compiler {
    /// Has everything but the authorizer, which messages cannot use.
    env: Env,
    variables: Vec<(String, Type)>,
}

impl Compiler {
    /// Creates a compiler for objects and parameters of any kind.
    pub fn new(has_params: bool) -> Self {
        Self::typed(Type::Dyn, has_params.then_some(Type::Dyn))
    }

    pub fn typed(object: Type, params: Option<Type>) -> Self {
        let always = [
            ("object", object.clone()),
            ("oldObject", object),
            ("request", request()),
            ("namespaceObject", namespace()),
        ];
        Self { env: Env::new(always.into_iter().chain(params.map(|of| ("params", of)))), variables: Vec::new() }
    }

    /// Compiles a field of `variables`. If that fails, later expressions see the field as `dyn`.
    ///
    /// # Errors
    /// The expression has a syntax or type error.
    pub fn define(&mut self, name: &str, text: &str) -> Result<Program, Error> {
        self.declare_variables();
        let program = self.check(text);
        self.variables.push((name.to_owned(), program.as_ref().map_or(Type::Dyn, |it| erase(it.result()))));
        self.declare_variables();
        Ok(program?)
    }

    fn declare_variables(&mut self) {
        let fields = self.variables.iter().map(|(name, of)| (name.as_str(), of.clone()));
        self.env.declare("variables", Type::object("kubernetes.variables", fields));
    }

    /// Compiles an expression with a result of any type.
    ///
    /// # Errors
    /// The expression has a syntax or type error.
    pub fn check(&self, text: &str) -> Result<Program, CompileError> {
        self.with_authorizer().compile(text)
    }

    /// Compiles an expression whose result must have exactly the type of its role; `dyn` will not do.
    ///
    /// # Errors
    /// The expression has a syntax or type error, or its result has another type.
    pub fn compile(&self, role: Role, text: &str) -> Result<Program, Error> {
        let mutate = || self.with_authorizer().with_extension(Extension::Mutation).compile(text);
        let (program, expected) = match role {
            Role::Condition => (self.check(text)?, "bool"),
            Role::Message => (self.env.compile(text)?, "string"),
            Role::AuditValue => (self.check(text)?, "one of [string null_type]"),
            Role::ApplyConfiguration => (mutate()?, "Object"),
            Role::JsonPatch => (mutate()?, "list(JSONPatch)"),
        };
        let found = program.result().to_string();
        match (role, program.result()) {
            (Role::AuditValue, Type::String | Type::Null) => Ok(program),
            _ if found == expected => Ok(program),
            _ => Err(Error::Result { expected, found }),
        }
    }

    fn with_authorizer(&self) -> Env {
        let mut env = self.env.clone();
        env.declare("authorizer", Type::Authorizer);
        env.declare("authorizer.requestResource", Type::ResourceCheck);
        env
    }
}

/// Erases the type of a composited variable: everything but scalars, lists and maps becomes `dyn`.
fn erase(of: &Type) -> Type {
    match of {
        Type::List(items) => Type::list(erase(items)),
        Type::Map(key, value) => Type::map(erase(key), erase(value)),
        Type::Null | Type::Bool | Type::Int | Type::Uint | Type::Double | Type::String | Type::Bytes => of.clone(),
        Type::Duration | Type::Timestamp => of.clone(),
        _ => Type::Dyn,
    }
}

/// Declares an object by the names of its string fields and by its other fields.
fn object(name: &str, strings: &'static str, others: &[(&'static str, Type)]) -> Type {
    let strings = strings.split_whitespace().map(|field| (field, Type::String));
    Type::object(&format!("kubernetes.{name}"), strings.chain(others.iter().cloned()))
}

fn request() -> Type {
    let kind = object("GroupVersionKind", "group version kind", &[]);
    let resource = object("GroupVersionResource", "group version resource", &[]);
    let strings = Type::list(Type::String);
    let user = [("groups", strings.clone()), ("extra", Type::map(Type::String, strings))];
    let others = [
        ("kind", kind.clone()),
        ("resource", resource.clone()),
        ("requestKind", kind),
        ("requestResource", resource),
        ("userInfo", object("UserInfo", "username uid", &user)),
        ("dryRun", Type::Bool),
        ("options", Type::Dyn),
    ];
    object("AdmissionRequest", "subResource requestSubResource name namespace operation", &others)
}

fn namespace() -> Type {
    let finalizers = ("finalizers", Type::list(Type::String));
    let metadata = [
        ("labels", Type::map(Type::String, Type::String)),
        ("annotations", Type::map(Type::String, Type::String)),
        ("creationTimestamp", Type::Timestamp),
        ("deletionTimestamp", Type::Timestamp),
        ("deletionGracePeriodSeconds", Type::Int),
        ("generation", Type::Int),
        finalizers.clone(),
    ];
    let changed = ("lastTransitionTime", Type::Timestamp);
    let condition = object("NamespaceCondition", "status type message reason", &[changed]);
    let parts = [
        ("metadata", object("NamespaceMetadata", "name generateName namespace UID resourceVersion", &metadata)),
        ("spec", object("NamespaceSpec", "", &[finalizers])),
        ("status", object("NamespaceStatus", "phase", &[("conditions", Type::list(condition))])),
    ];
    object("Namespace", "", &parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_decides_what_compiles() {
        let mut compiler = Compiler::new(false);
        compiler.define("count", "size(object.spec.items)").unwrap();
        compiler.define("user", "request.userInfo").unwrap();
        let may = "authorizer.requestResource.check('get')";
        for (role, text, want) in [
            (Role::Condition, "variables.count > 1 && variables.user.anything == 1", "compiles"),
            (Role::Condition, "namespaceObject == null || request.namespace == 'a'", "compiles"),
            (Role::Condition, &format!("{may}.allowed()"), "compiles"),
            (Role::Condition, "object.spec.on", "must evaluate to bool but got dyn"),
            (Role::Condition, "variables.count == 'a'", "found no matching overload"),
            (Role::Condition, "variables.other", "undefined field 'other'"),
            (Role::Condition, "params.a == 1", "undeclared reference to 'params'"),
            (Role::Message, &format!("{may}.reason()"), "undeclared reference to 'authorizer'"),
            (Role::AuditValue, "null", "compiles"),
            (Role::AuditValue, "1", "must evaluate to one of [string null_type] but got int"),
            (Role::ApplyConfiguration, "Object{spec: Object.spec{a: 1}}", "compiles"),
            (Role::ApplyConfiguration, "Object.spec{}", "must evaluate to Object but got Object.spec"),
            (Role::JsonPatch, "[JSONPatch{op: 'remove', path: '/' + jsonpatch.escapeKey('a/b')}]", "compiles"),
        ] {
            let got = compiler.compile(role, text).map_or_else(|error| error.to_string(), |_| "compiles".to_owned());
            assert!(got.contains(want), "{text}: {got}");
        }
    }
}
