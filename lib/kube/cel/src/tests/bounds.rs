//! Expressions that would take too much stack, time or memory.

use super::run;
use crate::{Activation, Env, Program, Regex, RunError, Type};

#[test]
fn nesting_is_bounded() {
    let deep = [
        format!("{}1{}", "(".repeat(5000), ")".repeat(5000)),
        format!("{}1{}", "[".repeat(5000), "]".repeat(5000)),
        format!("1{}", " + 1".repeat(5000)),
        format!("self{}", ".a".repeat(5000)),
        format!("{}1", "true ? 1 : ".repeat(1000)),
        format!("{}1", "-(".repeat(5000)),
        format!("[1]{}", ".map(a, {a: a})".repeat(60)),
    ];
    for text in deep {
        assert!(run(&text).starts_with("expression recursion limit exceeded"), "{}", &text[..30]);
    }
    assert_eq!(run(&format!("self.n{}", " + 1".repeat(190))), "197");
    assert_eq!(run(&vec!["self.n == 7"; 1500].join(" && ")), "true");
    assert!(run(&"1".repeat(100_001)).starts_with("expression code point size exceeds limit"));
}

#[test]
fn long_runs_are_stopped() {
    let doubled = |start: &str, step: &str| format!("[dyn({start})]{}", format!(".map(x, dyn({step}))").repeat(40));
    let cases = [
        "lists.range(1000).all(a, lists.range(1000).all(b, a + b >= 0))".to_owned(),
        "lists.range(1000000000000).size() > 0".to_owned(),
        "lists.range(10000).distinct().size() > 0".to_owned(),
        "lists.range(100000).all(i, 'a'.matches('[a-z]{500}' + string(i)) || true)".to_owned(),
        doubled("'ab'", "x + x"),
        doubled("'ab'", "x.replace('', x)"),
        doubled("[1]", "x + x"),
        doubled("1", "[x, x]") + ".all(x, x == x)",
        doubled("1", "[x, x]") + ".flatten(50)",
        doubled("1", "[x, x]") + ".map(x, '%s'.format([x]))",
    ];
    for text in cases {
        assert_eq!(run(&text), RunError::TooExpensive.to_string(), "{text}");
    }
}

#[test]
fn chains_of_variables_are_bounded() {
    let names: Vec<String> = (0..1000).map(|i| format!("v{i}")).collect();
    let env = Env::new([("variables", Type::Dyn)]);
    let programs: Vec<Program> = (1..=1000).map(|i| env.compile(&format!("variables.v{i}")).unwrap()).collect();
    let mut activation = Activation::new(&[], u64::MAX).with_variables(names.iter().map(String::as_str).zip(&programs));
    assert_eq!(activation.run(&programs[0]), Err(RunError::Interrupted));
}

#[test]
fn a_schema_may_repeat_a_unicode_class() {
    assert!(Regex::of_schema(r"^[\p{L}\p{Z}\p{N}_.:/=+\-@]{1,256}$").unwrap().is_match("Größe 1"));
}
