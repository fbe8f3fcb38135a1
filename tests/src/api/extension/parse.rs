//! Splits a file of cases into steps and their expectations.

use anyhow::{Context as _, Result, bail};

const EXPECTATIONS: [&str; 6] = ["=>", ">", "-", "~", "=", "save"];

#[derive(Debug, Default)]
pub struct File {
    pub flags: Vec<String>,
    /// Files for the server, as name and content.
    pub files: Vec<(String, String)>,
    pub controllers: bool,
    pub parallel: bool,
    pub cases: Vec<Case>,
}

#[derive(Debug)]
pub struct Case {
    pub line: usize,
    pub title: String,
    pub steps: Vec<Step>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Step {
    pub line: usize,
    pub text: String,
    pub expectations: Vec<String>,
}

/// Splits off the first word.
pub fn word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(' ').unwrap_or((text, ""));
    (word, rest.trim_start())
}

/// Parses the lines that apply to upstream's server, or to ours.
pub fn file(text: &str, upstream: bool) -> Result<File> {
    let mut file = File::default();
    let mut step_applies = true;
    for (line, text) in logical_lines(text) {
        let (applies, text) = match word(&text) {
            ("ours", rest) => (!upstream, rest),
            ("upstream", rest) => (upstream, rest),
            _ => (true, text.as_str()),
        };
        let (mark, rest) = word(text);
        let is_expectation = EXPECTATIONS.contains(&mark);
        if !is_expectation {
            step_applies = applies;
        }
        match (mark, file.cases.last_mut()) {
            _ if !(applies && step_applies) => {}
            ("==", _) => file.cases.push(Case { line, title: rest.to_owned(), steps: Vec::new() }),
            ("flags", None) => file.flags.extend(rest.split_whitespace().map(str::to_owned)),
            ("file", None) => file.files.push((word(rest).0.to_owned(), word(rest).1.to_owned())),
            ("controllers", None) => file.controllers = true,
            ("parallel", None) => file.parallel = true,
            (_, None) => bail!("line {line}: {mark} before the first case"),
            (_, Some(case)) if is_expectation => {
                let step = case.steps.last_mut().with_context(|| format!("line {line}: no step precedes it"))?;
                step.expectations.push(text.to_owned());
            }
            (_, Some(case)) => {
                let (text, status) = text.split_at(text.find(" => ").unwrap_or(text.len()));
                let expectations = status.strip_prefix(' ').map(str::to_owned).into_iter().collect();
                case.steps.push(Step { line, text: text.to_owned(), expectations });
            }
        }
    }
    Ok(file)
}

/// Drops comments, joins continued lines, and numbers each by its first.
fn logical_lines(text: &str) -> Vec<(usize, String)> {
    let mut lines: Vec<(usize, String)> = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        match lines.last_mut() {
            _ if line.trim().is_empty() || line.starts_with('#') => {}
            Some((_, last)) if line.starts_with(' ') => last.extend([" ", line.trim()]),
            _ => lines.push((number, line.to_owned())),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_lines_of_one_server() {
        let text = "parallel\n== a\n# why\nGET /a\n  @b=c => 200 d\nours > e\nupstream GET /f\n> g\n";
        let step = |line, text: &str, expectations: &[&str]| Step {
            line,
            text: text.to_owned(),
            expectations: expectations.iter().map(|text| (*text).to_owned()).collect(),
        };
        assert_eq!(file(text, false).unwrap().cases[0].steps, [step(4, "GET /a @b=c", &["=> 200 d", "> e"])]);
        let upstream = [step(4, "GET /a @b=c", &["=> 200 d"]), step(7, "GET /f", &["> g"])];
        assert_eq!(file(text, true).unwrap().cases[0].steps, upstream);
    }
}
