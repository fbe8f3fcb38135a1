//! The JSONPath of kubectl's templates, as far as a column can use it: one expression without braces.

use std::cmp::Ordering;

use serde_json::Value;

/// Number of values that one evaluation may visit. Unions and `..` multiply them.
const BUDGET: usize = 100_000;

#[derive(Debug)]
pub struct JsonPath(Vec<Step>);

#[derive(Debug)]
enum Step {
    Field(String),
    /// `.*`: all members or elements.
    Wildcard,
    /// `..`: a value with all maps and lists below it.
    Descend,
    Index(i64),
    /// Start, end and stride.
    Slice(Option<i64>, Option<i64>, usize),
    Union(Vec<JsonPath>),
    /// Keeps the elements in which the path exists or, with orderings and an operand, compares as one of them.
    Filter(JsonPath, Option<(&'static [Ordering], Operand)>),
}

#[derive(Debug)]
enum Operand {
    Literal(Value),
    Path(JsonPath),
}

const OPERATORS: [(&str, &[Ordering]); 6] = [
    ("==", &[Ordering::Equal]),
    ("!=", &[Ordering::Less, Ordering::Greater]),
    ("<=", &[Ordering::Less, Ordering::Equal]),
    (">=", &[Ordering::Greater, Ordering::Equal]),
    ("<", &[Ordering::Less]),
    (">", &[Ordering::Greater]),
];

impl JsonPath {
    pub fn parse(mut text: &str) -> Option<Self> {
        let mut steps = Vec::new();
        loop {
            text = text.trim_start_matches([' ', '\t', '@', '$']);
            let step;
            (step, text) = if text.is_empty() {
                return Some(Self(steps));
            } else if let Some(rest) = text.strip_prefix("[?(") {
                filter(rest)?
            } else if let Some(rest) = text.strip_prefix('[') {
                let (inside, rest) = rest.split_once(']')?;
                (subscript(inside)?, rest)
            } else if let Some(rest) = text.strip_prefix("..") {
                // The second dot also begins a field.
                (Step::Descend, if rest.starts_with(char::is_alphanumeric) { &text[1..] } else { rest })
            } else {
                field(text.strip_prefix('.')?)
            };
            steps.push(step);
        }
    }

    /// Returns the first match. Indexing outside a list, or comparing different types, spoils the whole result.
    pub fn first<'a>(&self, object: &'a Value) -> Option<&'a Value> {
        self.select(vec![object], &mut { BUDGET })?.first().copied()
    }

    fn select<'a>(&self, mut values: Vec<&'a Value>, budget: &mut usize) -> Option<Vec<&'a Value>> {
        for step in &self.0 {
            let mut next = Vec::new();
            for value in values {
                let before = next.len();
                step.select(value, &mut next, budget)?;
                *budget = budget.checked_sub(1 + next.len() - before)?;
            }
            values = next;
        }
        Some(values)
    }
}

fn field(text: &str) -> (Step, &str) {
    let mut name = String::new();
    let mut characters = text.char_indices();
    let end = loop {
        match characters.next() {
            None => break text.len(),
            Some((_, '\\')) => name.extend(characters.next().map(|(_, escaped)| escaped)),
            Some((at, character)) if " \t.,[]$@{}".contains(character) => break at,
            Some((_, character)) => name.push(character),
        }
    };
    (if name == "*" { Step::Wildcard } else { Step::Field(name) }, &text[end..])
}

/// Parses the text between brackets. It has no closing bracket, so nesting ends here.
fn subscript(text: &str) -> Option<Step> {
    if text.contains(',') {
        let alternative = |part: &str| Some(JsonPath(vec![subscript(part.trim())?]));
        return text.split(',').map(alternative).collect::<Option<_>>().map(Step::Union);
    }
    if let Some(key) = text.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\'')) {
        // As upstream, a dot separates fields even in quotes.
        return Some(Step::Union(vec![JsonPath::parse(&format!(".{key}"))?]));
    }
    let bound = |part: &str| if part.is_empty() { Some(None) } else { part.parse().ok().map(Some) };
    match text.split(':').collect::<Vec<_>>()[..] {
        ["*"] => Some(Step::Slice(None, None, 1)),
        [index] => index.parse().ok().map(Step::Index),
        [start, end] | [start, end, ""] => Some(Step::Slice(bound(start)?, bound(end)?, 1)),
        [start, end, stride] => Some(Step::Slice(bound(start)?, bound(end)?, stride.parse().ok().filter(|n| *n > 0)?)),
        _ => None,
    }
}

/// Parses a filter after its opening parenthesis.
fn filter(text: &str) -> Option<(Step, &str)> {
    let mut quote = None;
    let end = text.find(|character| {
        if matches!(character, '"' | '\'') && quote.is_none_or(|open| open == character) {
            quote = quote.xor(Some(character));
        }
        character == ')' && quote.is_none()
    })?;
    let condition = &text[..end];
    let rest = text[end..].strip_prefix(")]")?;
    // Filters do not nest.
    let path = |text: &str| if text.contains("[?(") { None } else { JsonPath::parse(text) };
    let Some(at) = condition.find(['=', '!', '<', '>']) else {
        return Some((Step::Filter(path(condition)?, None), rest));
    };
    let (operator, orderings) = OPERATORS.iter().find(|(operator, _)| condition[at..].starts_with(operator))?;
    let right = condition[at + operator.len()..].trim();
    let operand = match right.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\'')) {
        Some(text) => Operand::Literal(text.into()),
        None => serde_json::from_str(right).ok().map(Operand::Literal).or_else(|| path(right).map(Operand::Path))?,
    };
    Some((Step::Filter(path(&condition[..at])?, Some((orderings, operand))), rest))
}

impl Step {
    fn select<'a>(&self, value: &'a Value, out: &mut Vec<&'a Value>, budget: &mut usize) -> Option<()> {
        match self {
            Step::Field(name) => out.extend(value.get(name)),
            Step::Wildcard => out.extend(children(value)),
            Step::Descend => descend(value, out),
            Step::Union(paths) => {
                for path in paths {
                    out.extend(path.select(vec![value], budget)?);
                }
            }
            _ if value.is_null() => {}
            Step::Index(index) => {
                let list = value.as_array()?;
                out.push(list.get(position(list, *index)?)?);
            }
            Step::Slice(start, end, stride) => {
                let list = value.as_array()?;
                let end = end.map_or(Some(list.len()), |end| position(list, end))?;
                out.extend(list.get(position(list, start.unwrap_or(0))?..end)?.iter().step_by(*stride));
            }
            Step::Filter(path, comparison) => {
                for element in value.as_array()? {
                    let Some(left) = path.select(vec![element], budget)?.first().copied() else { continue };
                    let holds = match comparison {
                        None => true,
                        Some((orderings, Operand::Literal(right))) => orderings.contains(&compare(left, right)?),
                        Some((orderings, Operand::Path(right))) => match right.select(vec![element], budget)?.first() {
                            Some(right) => orderings.contains(&compare(left, right)?),
                            None => false,
                        },
                    };
                    out.extend(holds.then_some(element));
                }
            }
        }
        Some(())
    }
}

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten().chain(value.as_object().into_iter().flat_map(|map| map.values()))
}

fn descend<'a>(value: &'a Value, out: &mut Vec<&'a Value>) {
    out.extend(children(value).next().map(|_| value));
    children(value).for_each(|child| descend(child, out));
}

/// Resolves an index, which counts from the end if it is negative.
fn position(list: &[Value], index: i64) -> Option<usize> {
    let distance = usize::try_from(index.unsigned_abs()).ok()?;
    if index < 0 { list.len().checked_sub(distance) } else { Some(distance) }
}

fn compare(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
        _ => left.as_f64()?.partial_cmp(&right.as_f64()?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_first_match_is_selected() {
        let object = json!({"a": {"x.y/z": 1, "k": 2}, "l": [{"t": "A)", "n": 1}, {"t": "B", "n": 2, "m": 2}]});
        for (path, want) in [
            (".a.k", json!(2)),
            (r".a.x\.y/z", json!(1)),
            (r".a['x\.y/z']", json!(1)),
            (".a.*", json!(2)),
            (".l[*].m", json!(2)),
            (".l[-1].t", json!("B")),
            (".l[1:].n", json!(2)),
            (".l[1,0].n", json!(2)),
            ("..m", json!(2)),
            (r#".l[?(@.t=="B")].n"#, json!(2)),
            (".l[?(@.t == 'A)')].n", json!(1)),
            (".l[?(@.n>1)].t", json!("B")),
            (".l[?(@.n==@.m)].t", json!("B")),
            (".l[?(@.m)].t", json!("B")),
            (".l[?(@.t==1)].n", Value::Null),
            (".l[2]", Value::Null),
            (".a[0]", Value::Null),
            (".missing.k", Value::Null),
        ] {
            assert_eq!(JsonPath::parse(path).expect(path).first(&object).unwrap_or(&Value::Null), &want, "{path}");
        }
        for path in [".l[", ".l[x]", ".l[?(@.t", ".l[::0]", "a"] {
            assert!(JsonPath::parse(path).is_none(), "{path}");
        }
    }
}
