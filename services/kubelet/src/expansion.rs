//! References to variables in commands, values and paths. Pure.

use std::collections::HashMap;

use crate::allowance::{Allowance, TooLarge};
use crate::pod::Container;

/// Expands `$(NAME)` and the escape `$$`. Unknown references are left unchanged.
pub fn expand(text: &str, get: &dyn Fn(&str) -> Option<String>, allowance: &Allowance) -> Result<String, TooLarge> {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    // Or each reference that is never closed would search all the rest.
    let unclosed = text.rsplit(')').next().map_or(0, str::len);
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        let after = &rest[at + 1..];
        if let Some(tail) = after.strip_prefix('$') {
            out.push('$');
            rest = tail;
        } else if let Some((name, tail)) =
            after.strip_prefix('(').filter(|t| t.len() > unclosed).and_then(|t| t.split_once(')'))
        {
            match get(name) {
                Some(value) => {
                    allowance.take(value.len())?;
                    out.push_str(&value);
                }
                None => out.push_str(&format!("$({name})")),
            }
            rest = tail;
        } else {
            out.push('$');
            rest = after;
        }
    }
    out.push_str(rest);
    Ok(out)
}

/// Expands a probe's command. Like upstream's `ExpandContainerCommandOnlyStatic`, it knows only the literal values of
/// `env`: a variable with `valueFrom` is empty.
pub fn expand_static(command: &[String], container: &Container) -> Result<Vec<String>, TooLarge> {
    let values: HashMap<_, _> = container.env.iter().map(|one| (one.name.as_str(), one.value.as_deref())).collect();
    let get = |name: &str| values.get(name).map(|value| value.unwrap_or_default().to_owned());
    let allowance = Allowance::for_process("the command");
    command.iter().map(|word| expand(word, &get, &allowance)).collect()
}
