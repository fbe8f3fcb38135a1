//! `modprobe [-q] [--] NAME [KEY=VALUE]...`: loads a module by name or alias. The kernel runs it when it lacks one.

use super::index::{Index, name_of};
use super::insert::{Inserter, is_live, read_index};
use crate::step::Error;

/// Holds a file per module with the parameters that were requested for it. Sysfs does not show all of them.
const APPLIED: &str = "/run/modprobe";

pub fn run(arguments: &[String]) -> Result<(), Error> {
    let (name, parameters) = parse(arguments)?;
    let files = read_index()?;
    let index = Index::parse(&files);
    let paths = index.find(name);
    if paths.is_empty() && index.is_builtin(name) {
        return update(&name_of(name), parameters);
    }
    let inserter = Inserter::new();
    let mut outcome = Err(Error::Other(format!("module {name} is not in this image or its layers")));
    // An alias may stand for several implementations, of which one is enough.
    for path in paths {
        let module = name_of(path);
        let loaded = if is_live(&module) {
            update(&module, parameters)
        } else {
            let inserted = inserter.insert_with_dependencies(&index, path, parameters);
            inserted
                .map_err(|error| Error::Other(super::explain(&module, &error)))
                .and_then(|()| record(&module, parameters))
        };
        outcome = outcome.or(loaded);
    }
    outcome
}

/// Splits the arguments into the module and its parameters. The kernel passes `-q`, and discards all output anyway.
fn parse(arguments: &[String]) -> Result<(&str, &[String]), Error> {
    match arguments {
        [option, rest @ ..] if option == "-q" => parse(rest),
        [end, name, parameters @ ..] if end == "--" => Ok((name, parameters)),
        [name, parameters @ ..] if !name.starts_with('-') => Ok((name, parameters)),
        _ => Err(Error::Other("usage: modprobe [-q] [--] NAME [KEY=VALUE]...".to_owned())),
    }
}

/// Changes the parameters of a module that is already in the kernel, as far as it allows that.
fn update(module: &str, parameters: &[String]) -> Result<(), Error> {
    let applied = std::fs::read_to_string(format!("{APPLIED}/{module}")).unwrap_or_default();
    for parameter in parameters.iter().filter(|parameter| !applied.lines().any(|line| line == *parameter)) {
        let (key, value) = parameter.split_once('=').unwrap_or((parameter, "1"));
        let file = format!("/sys/module/{module}/parameters/{key}");
        let is_set = std::fs::read_to_string(&file).is_ok_and(|current| current.trim() == value);
        if !is_set && std::fs::write(&file, value).is_err() {
            return Err(Error::Other(format!(
                "module {module} is already loaded and does not accept {parameter} now; \
                 use the kernel argument {module}.{parameter}"
            )));
        }
    }
    record(module, parameters)
}

fn record(module: &str, parameters: &[String]) -> Result<(), Error> {
    if parameters.is_empty() {
        return Ok(());
    }
    let file = format!("{APPLIED}/{module}");
    let written = std::fs::create_dir_all(APPLIED).and_then(|()| std::fs::write(&file, parameters.join("\n")));
    written.map_err(|e| linux::Error::new("write", file, e).into())
}

#[cfg(test)]
mod tests {
    #[test]
    fn arguments_of_the_kernel_and_of_machined() {
        for (line, expected) in [
            ("-q -- fs-xfs", Some(("fs-xfs", 0))),
            ("-q -- -odd", Some(("-odd", 0))),
            ("nbd nbds_max=2 max_part=8", Some(("nbd", 2))),
            ("-r nbd", None),
            ("-q --", None),
            ("", None),
        ] {
            let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            let parsed = super::parse(&words).ok().map(|(name, parameters)| (name, parameters.len()));
            assert_eq!(parsed, expected, "{line}");
        }
    }
}
