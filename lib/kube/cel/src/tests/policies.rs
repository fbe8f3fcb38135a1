//! The parts that admission policies use: lazy variables, the authorizer, and messages.

use serde_json::json;

use crate::{AccessCheck, Activation, Authorizer, Decision, Env, Extension, RunError, Type, Value};

/// Allows `get`, and describes the check in the reason.
struct Echo;

impl Authorizer for Echo {
    fn authorize(&self, it: &AccessCheck) -> Decision {
        let user = it.service_account.iter().flat_map(|(namespace, name)| [namespace, name]);
        let object = [&it.group, &it.resource, &it.subresource, &it.namespace, &it.name];
        let parts = user.chain(&it.path).chain(object).chain([&it.field_selector, &it.label_selector]);
        let reason = parts.filter(|part| !part.is_empty()).cloned().collect::<Vec<_>>().join(" ");
        Decision { allowed: it.verb == "get", reason, error: None }
    }
}

#[test]
fn authorizer_is_asked() {
    let table = "\
        authorizer.path('/healthz').check('get').allowed()
        authorizer.path('/healthz').check('put').allowed() !! false
        authorizer.path('/healthz').check('get').errored() !! false
        authorizer.serviceAccount('a', 'b').path('/c').check('get').reason() !! a b /c
        authorizer.group('a').resource('b').subresource('c').namespace('d').name('e').check('').reason() !! a b c d e
        authorizer.requestResource.fieldSelector('a=b').labelSelector('c').check('get').reason() !! pods a=b c
        authorizer.path(' ').check('get').allowed() !! path must not be empty
        authorizer.serviceAccount('a', 'B').path('/').check('get').allowed() !! Invalid service account name
        [1, 2].all(i, authorizer.path('/').check('get').allowed())
        [1, 2, 3].all(i, authorizer.path('/').check('get').allowed()) !! operation cancelled: actual cost limit…";
    let env = Env::new([("authorizer", Type::Authorizer), ("authorizer.requestResource", Type::ResourceCheck)]);
    let request = AccessCheck { resource: "pods".to_owned(), ..AccessCheck::default() };
    let bindings = [
        ("authorizer", Value::authorizer(&Echo)),
        ("authorizer.requestResource", Value::resource_check(&Echo, request)),
    ];
    super::check(table, " !! ", |text| {
        let program = env.compile(text).unwrap();
        Activation::new(&bindings, u64::MAX).run(&program).map_or_else(|error| error.to_string(), |it| it.to_string())
    });
}

#[test]
fn variables_run_once_and_only_if_read() {
    let variables = Type::object("kubernetes.variables", [("sum", Type::Int), ("broken", Type::Int)]);
    let env = Env::new([("object", Type::Dyn), ("variables", variables)]);
    let texts = ["object.a + object.a", "object.b", "variables.sum == 2", "variables.broken == 1"];
    let [sum, broken, reads_sum, reads_broken] = texts.map(|text| env.compile(text).unwrap());
    let object = json!({"a": 1});
    let bindings = [("object", Value::from(&object))];
    let mut activation = Activation::new(&bindings, 100).with_variables([("sum", &sum), ("broken", &broken)]);
    for left in [92, 89] {
        assert_eq!(activation.run(&reads_sum), Ok(true.into()));
        assert_eq!(activation.budget(), left);
    }
    let error = activation.run(&reads_broken).unwrap_err().to_string();
    assert_eq!(error, "composited variable \"broken\" fails to evaluate: no such key: b");
    activation.set_budget(2);
    assert_eq!(activation.run(&reads_sum), Err(RunError::OutOfBudget));
}

#[test]
fn messages_become_json() {
    let table = r#"Object{spec: Object.spec{?a: optional.none(), b: [{'c': 1}]}} !! {"spec":{"b":[{"c":1}]}}
        [JSONPatch{path: jsonpatch.escapeKey('a/~'), value: 1.5}] !! [{"path":"a~1~0","value":1.5}]
        Object{a: 1}.a == 1 && type(Object.spec{}) == Object.spec
        Object{a: {1: 2}} !! map key 1 is of type int, not string
        JSONPatch{op: 1} !! ERROR: <input>:1:13: expected type of field 'op' is 'string' but provided type is 'int'…
        JSONPatch{to: ''} !! ERROR: <input>:1:13: undefined field 'to'…
        Other{} !! ERROR: <input>:1:6: undeclared reference to 'Other' (in container '')…"#;
    let env = Env::default().with_extension(Extension::Mutation);
    super::check(table, " !! ", |text| match env.compile(text.trim()) {
        Ok(program) => {
            let json = Activation::new(&[], u64::MAX).run(&program).and_then(|value| value.to_json());
            json.map_or_else(|error| error.to_string(), |json| json.to_string())
        }
        Err(error) => error.to_string(),
    });
}
