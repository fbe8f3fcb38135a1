//! References to variables in commands, values and paths. Pure.

use crate::pod::Container;

/// Expands `$(NAME)` and the escape `$$`. Unknown references are left unchanged.
pub fn expand(text: &str, get: &dyn Fn(&str) -> Option<String>) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        let after = &rest[at + 1..];
        if let Some(tail) = after.strip_prefix('$') {
            out.push('$');
            rest = tail;
        } else if let Some((name, tail)) = after.strip_prefix('(').and_then(|t| t.split_once(')')) {
            match get(name) {
                Some(value) => out.push_str(&value),
                None => out.push_str(&format!("$({name})")),
            }
            rest = tail;
        } else {
            out.push('$');
            rest = after;
        }
    }
    out.push_str(rest);
    out
}

/// Expands a probe's command. Like upstream's `ExpandContainerCommandOnlyStatic`, it knows only the literal values of
/// `env`: a variable with `valueFrom` is empty.
pub fn expand_static(command: &[String], container: &Container) -> Vec<String> {
    let get = |name: &str| {
        Some(container.env.iter().rfind(|variable| variable.name == name)?.value.clone().unwrap_or_default())
    };
    command.iter().map(|word| expand(word, &get)).collect()
}
