//! Table tests of expressions and their results.

mod bounds;
mod devices;
mod policies;

use serde_json::{Value as Json, json};

use crate::{Activation, Decl, Env, ListType, Type, Value};

/// Declares `self` as the schema of a custom resource would.
fn declaration() -> Decl {
    let text = || Decl::sized(Type::String, 40);
    let port = Decl::object("Port", [("name", text()), ("port", Type::Int.into())]);
    let fields = [
        ("n", Type::Int.into()),
        ("a-b", Type::Int.into()),
        ("half", Type::Double.into()),
        ("whole", Type::Double.into()),
        ("text", text()),
        ("namespace", text()),
        ("absent", text()),
        ("nothing", text()),
        ("port", Decl::sized(Type::Dyn, 40)),
        ("raw", Decl::sized(Type::Bytes, 10)),
        ("d", Decl::sized(Type::Duration, 32)),
        ("days", Decl::sized(Type::Duration, 32)),
        ("t", Decl::sized(Type::Timestamp, 32)),
        ("day", Decl::sized(Type::Timestamp, 12)),
        ("m", Decl::map(Type::Int.into(), 5)),
        ("words", Decl::list(text(), 10, ListType::Atomic)),
        ("set", Decl::list(text(), 10, ListType::Set)),
        ("ports", Decl::list(port, 5, ListType::Map(["name".to_owned()].into()))),
    ];
    Decl::object("Self", fields)
}

fn object() -> Json {
    json!({
        "n": 7, "a-b": 1, "half": 0.5, "whole": 2, "text": "abc", "namespace": "ns", "nothing": null, "port": "http",
        "raw": "aGk=", "d": "1h30m", "days": "3d", "t": "2024-02-29T12:00:00Z", "day": "2024-02-29",
        "m": {"one": 1, "two": 2}, "words": ["b", "a"], "set": ["a", "b"],
        "ports": [{"name": "http", "port": 80}, {"name": "https", "port": 443}],
    })
}

/// Evaluates an expression and formats the result or the first error.
fn run(text: &str) -> String {
    let decl = declaration();
    let object = object();
    match Env::new([("self", decl.to_type())]).compile(text) {
        Err(error) => error.to_string().lines().next().unwrap().splitn(3, ": ").last().unwrap().to_owned(),
        Ok(program) => match Activation::new(&[("self", Value::typed(&object, &decl))], u64::MAX).run(&program) {
            Ok(value) => value.to_string(),
            Err(error) => error.to_string(),
        },
    }
}

/// Runs the lines of a table, and reports all whose outcome is not the expected one. `…` ends what is compared.
fn check(table: &str, separator: &str, outcome: impl Fn(&str) -> String) {
    let lines = table.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let wrong = lines.filter_map(|line| {
        let (text, expected) = line.split_once(separator).unwrap_or((line, "true"));
        let found = outcome(text);
        let is_right = expected.strip_suffix('…').map_or(found == expected, |start| found.starts_with(start));
        (!is_right).then(|| format!("{line}\n    found {found}\n"))
    });
    let wrong: String = wrong.collect();
    assert!(wrong.is_empty(), "\n{wrong}");
}

#[test]
fn language_matches_upstream() {
    check(include_str!("language.txt"), " !! ", run);
}

#[test]
fn libraries_match_upstream() {
    check(include_str!("libraries.txt"), " !! ", run);
}

#[test]
fn estimates_match_upstream() {
    let decl = declaration();
    let env = Env::new([("self", decl.to_type())]);
    check(include_str!("costs.txt"), " $$ ", |text| env.compile(text).unwrap().estimate(&decl).max.to_string());
}

#[test]
fn rules_without_limits_exceed_the_budget_by_upstreams_factor() {
    let text = Decl::sized(Type::String, (3 << 20) - 2);
    let list = Decl::list(text.clone(), ((3 << 20) - 2) / 3, ListType::Atomic);
    let cases = [
        (&list, "self.all(x, x in ['a', 'b'])", "1.7"),
        (&list, "self.all(x, x != 'a')", "0.5"),
        (&text, "self.matches('^a+$')", "0.0"),
        (&list, "self.all(x, x.matches('^a+$'))", "32985.8"),
        (&Type::Int.into(), "'at most ' + string(self)", "184467440737.1"),
    ];
    for (decl, text, factor) in cases {
        let cost = Env::new([("self", decl.to_type())]).compile(text).unwrap().estimate(decl).max;
        assert_eq!(format!("{:.1}", cost as f64 / 1e7), factor, "{text}");
    }
}

#[test]
fn errors_point_into_the_text() {
    let error = Env::default().compile("true &&\n  foo || 1").unwrap_err();
    let expected = "ERROR: <input>:2:3: undeclared reference to 'foo' (in container '')\n |   foo || 1\n | ..^\n\
                    ERROR: <input>:2:10: expected type 'bool' but found 'int'\n |   foo || 1\n | .........^";
    assert_eq!(error.to_string(), expected);
}

#[test]
fn references_ignore_variables_of_macros() {
    let env = Env::new([("self", Type::Dyn), ("oldSelf", Type::Dyn)]);
    let references = |text| env.compile(text).unwrap().references("oldSelf");
    assert!(references("self.all(x, x == oldSelf.a)"));
    assert!(!references("self.all(oldSelf, oldSelf.oldSelf)"));
}

#[test]
fn fuzz_cel() {
    let lines = concat!(include_str!("language.txt"), include_str!("libraries.txt")).lines();
    let seeds: Vec<&str> =
        lines.filter(|line| !line.is_empty() && !line.starts_with('#') && !line.contains(" !! ")).collect();
    let decl = declaration();
    let object = object();
    let env = Env::new([("self", decl.to_type())]);
    fuzzing::check_text(3000, &seeds, |text| {
        let Ok(program) = env.compile(text).map_err(|error| error.to_string()) else { return false };
        program.estimate(&decl);
        let bindings = [("self", Value::typed(&object, &decl))];
        let _ = Activation::new(&bindings, 10_000).run(&program).and_then(|value| value.to_json());
        true
    });
}

#[test]
fn fuzz_regex() {
    let seeds = [r"^(?i:[a-z0-9]([-\w]{0,6}\d)?)$", r"(?P<n>\x41\x{e9}|\101)+?\b[^[:alpha:]\]]\Q.\E\p{Greek}"];
    fuzzing::check_text(1000, &seeds, |pattern| crate::Regex::new(pattern).map(|regex| regex.is_match("aé1")).is_ok());
}
