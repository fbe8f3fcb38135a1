//! The actual cost of a run.
//!
//! Upstream's model charges next to nothing for some slow operations, such as comparing nested values or doubling a
//! list, and relies on a deadline. So the meter also counts work, in steps of some nanoseconds. The work replaces the
//! cost only if it is out of all proportion to it.
//!
//! The costs mirror cel-go's `interpreter.CostTracker`, and `CostEstimator.CallCost` in
//! `k8s.io/apiserver/pkg/cel/library`.

use super::{Bounds, CHECK_COST, LIST_COST, TRAVERSAL, search_cost, selector_cost};
use crate::ast::{Call, Node};
use crate::error::RunError;
use crate::functions::CostClass;
use crate::re2::Regex;
use crate::value::{BYTES_PER_WEIGHT, List, Opaque, Value};

const WORK_PER_COST: u64 = 32;
/// The work of allocating a list element. With [`BYTES_PER_WORK`], it bounds the memory of a run to about 64 MiB.
const WORK_PER_ELEMENT: u64 = 16;
/// The number of allocated bytes that are one step of work.
const BYTES_PER_WORK: u64 = 2;

type ChargeResult = Result<(), RunError>;

pub struct Meter {
    limit: u64,
    cost: u64,
    work: u64,
}

impl Meter {
    pub fn new(limit: u64) -> Self {
        Meter { limit, cost: 0, work: 0 }
    }

    pub fn spent(&self) -> u64 {
        self.cost.max(self.work / WORK_PER_COST)
    }

    fn check(&self) -> ChargeResult {
        if self.spent() > self.limit { Err(RunError::TooExpensive) } else { Ok(()) }
    }

    pub fn charge(&mut self, cost: u64) -> ChargeResult {
        self.cost = self.cost.saturating_add(cost);
        self.check()
    }

    pub fn work(&mut self, work: u64) -> ChargeResult {
        self.work = self.work.saturating_add(work);
        self.check()
    }

    pub fn allocation(&mut self, elements: u64) -> ChargeResult {
        self.work(elements.saturating_mul(WORK_PER_ELEMENT))
    }

    /// Counts the work of reading all of a value several times.
    pub fn read(&mut self, value: &Value<'_>, times: u64) -> ChargeResult {
        let left = ((self.limit + 1) * WORK_PER_COST).saturating_sub(self.work);
        let times = times.max(1);
        self.work(value.weight(left / times).map_or(u64::MAX, |weight| weight * times))
    }

    /// Counts the work of inserting a key into a map, and refuses a value that cannot be one.
    pub fn key(&mut self, key: &Value<'_>) -> ChargeResult {
        if !key.is_key() {
            return Err(RunError::failed(format!("unsupported key type: {}", key.type_name())));
        }
        self.read(key, 2 * WORK_PER_ELEMENT)
    }

    /// Counts the work of compiling a regular expression, or of failing to.
    pub fn compilation(&mut self, regex: Option<&Regex>) -> ChargeResult {
        self.work(regex.map_or(1 << 20, |regex| 4096 + 16 * regex.weight()))
    }

    /// Counts the work of a regex search. `findAll` may rescan the rest of the text for each match.
    pub fn search(&mut self, call: &Call, args: &[Value<'_>]) -> ChargeResult {
        let bytes = args[0].bytes() as u64;
        let repeats = if let Some(Opaque::Regex(regex)) = args[1].opaque() { regex.repeats() } else { 1 };
        let rereading = if call.name == "findAll" { bytes * bytes / 1024 + bytes } else { 0 };
        self.work(bytes / BYTES_PER_WEIGHT as u64 * repeats + rereading)
    }

    /// Charges a call before it is made.
    pub fn call(&mut self, call: &Call, cost_class: CostClass, args: &[Value<'_>]) -> ChargeResult {
        self.call_work(call, cost_class, args)?;
        let is_attribute = |node: &Node| matches!(node, Node::Name(_) | Node::Local(_) | Node::Select { .. });
        self.charge(match cost_class {
            // cel-go turns a constant list into a set, and an index that is a variable into a qualifier.
            CostClass::InList if call.args[1].constant.is_some() => 0,
            CostClass::Index if is_attribute(&call.args[1].node) => 0,
            // cel-go charges 1 if the checker could not resolve the call to a single overload.
            CostClass::InList
            | CostClass::Compare
            | CostClass::Concat
            | CostClass::Encode
            | CostClass::Decode
            | CostClass::Sort
                if call.overloads.len() > 1 =>
            {
                1
            }
            CostClass::Matches if !call.member => 1,
            _ => call_cost(cost_class, args),
        })
    }

    fn call_work(&mut self, call: &Call, cost_class: CostClass, args: &[Value<'_>]) -> ChargeResult {
        let bytes = args.iter().map(|arg| arg.bytes() as u64).sum::<u64>();
        let is_nested = |arg: &Value<'_>| matches!(arg, Value::List(_) | Value::Map(_) | Value::Optional(_));
        match cost_class {
            CostClass::Equal if args.iter().all(is_nested) => {
                self.read(&args[0], 2).and_then(|()| self.read(&args[1], 2))
            }
            CostClass::Equal | CostClass::Compare | CostClass::Affix => {
                self.work((args[0].bytes().min(args[1].bytes()) / BYTES_PER_WEIGHT) as u64)
            }
            CostClass::InList => self.read(&args[1], 1),
            CostClass::Traverse | CostClass::Flatten => self.read(&args[0], 4),
            CostClass::Sort => self.read(&args[0], 10),
            CostClass::Distinct => self.read(&args[0], args[0].size()),
            CostClass::Sets(_) => {
                self.read(&args[0], args[1].size()).and_then(|()| self.read(&args[1], args[0].size()))
            }
            CostClass::Append if args[0].list()?.is_atomic() => self.allocation(args[0].size() + args[1].size()),
            CostClass::Append => {
                self.read(&args[0], WORK_PER_ELEMENT).and_then(|()| self.read(&args[1], WORK_PER_ELEMENT))
            }
            CostClass::Format => self.read(&args[1], 4 * WORK_PER_ELEMENT).and_then(|()| self.work(4 * bytes)),
            CostClass::Join => self.read(&args[0], 8),
            CostClass::Split => self.work(bytes).and_then(|()| self.allocation(occurrences(args))),
            CostClass::Replace => {
                self.work(bytes)?;
                self.work(occurrences(args) * (8 + args[2].bytes() as u64) / BYTES_PER_WORK)
            }
            CostClass::Unit if call.name.contains("unwrap") => self.allocation(args[0].size()),
            CostClass::Unit if call.name == "getQuery" => self.allocation(bytes),
            CostClass::Unit if call.name == "size" => self.work(bytes / 64),
            CostClass::Dyn | CostClass::Index | CostClass::InMap => self.work(bytes / BYTES_PER_WEIGHT as u64),
            _ => self.work(bytes / BYTES_PER_WORK),
        }
    }
}

/// Counts the occurrences of the second argument in the first one.
fn occurrences(args: &[Value<'_>]) -> u64 {
    args[0].as_str().zip(args[1].as_str()).map_or(0, |(text, part)| text.matches(part).count() as u64)
}

fn call_cost(cost_class: CostClass, args: &[Value<'_>]) -> u64 {
    let size = |i: usize| Bounds::exactly(args[i].size());
    let read = |i: usize| size(i).scale(TRAVERSAL).max;
    let number = |i: usize| args.get(i).and_then(|arg| u64::try_from(arg.int().ok()?).ok());
    let created = |steps: u64| steps.saturating_add(1 + LIST_COST);
    match cost_class {
        CostClass::Unit
        | CostClass::Dyn
        | CostClass::Index
        | CostClass::InMap
        | CostClass::Append
        | CostClass::Alternative => 1,
        CostClass::Check => CHECK_COST,
        CostClass::Selector => selector_cost(size(1)).max,
        CostClass::Equal | CostClass::Compare => {
            let (short, long) = if args[0].bytes() <= args[1].bytes() { (0, 1) } else { (1, 0) };
            let is_text = args[long].bytes() > 0;
            if is_text { read(short) } else { read(short).min(read(long)) }
        }
        CostClass::InList => args[1].size(),
        CostClass::Affix => read(1),
        CostClass::Contains => read(0).saturating_mul(read(1)),
        CostClass::Format
        | CostClass::Transform
        | CostClass::Parse
        | CostClass::Encode
        | CostClass::Decode
        | CostClass::Quote => read(0),
        CostClass::Canonical | CostClass::Replace | CostClass::Split => size(0).scale(2.0 * TRAVERSAL).max,
        CostClass::Concat => (size(0) + size(1)).scale(TRAVERSAL).max,
        CostClass::Matches | CostClass::Find => search_cost(size(0), size(1)).max,
        CostClass::Validate => match args[0].opaque() {
            Some(Opaque::Format(format)) => search_cost(size(1), Bounds::exactly(format.regex_size)).max,
            _ => 1,
        },
        CostClass::Sets(factor) => ((size(0) * size(1)).scale(factor.into()) + 1).max,
        CostClass::Within { cidr, parses } => 1 + 2 * u64::from(cidr) + if parses { read(1) } else { 0 },
        CostClass::Traverse => traversal_cost(&args[0]),
        CostClass::Join => {
            let items: u64 = args[0].list().map_or(0, |list| list.iter().map(|item| item.size()).sum());
            let separators = args.get(1).map_or(0, |it| it.size() * args[0].size().saturating_sub(1));
            Bounds::exactly(items + separators).scale(2.0 * TRAVERSAL).max
        }
        CostClass::Slice => created(number(2).unwrap_or(0).saturating_sub(number(1).unwrap_or(0)).min(args[0].size())),
        CostClass::Range => created(number(0).unwrap_or(0)),
        CostClass::Reverse => created(args[0].size()),
        CostClass::Flatten => created(args[0].size().saturating_mul(number(1).unwrap_or(1))),
        CostClass::Distinct | CostClass::Sort => args[0].list().map_or(1, sort_cost),
    }
}

/// Returns the cost of comparing each element of a list with all others.
pub fn sort_cost(list: &List<'_>) -> u64 {
    let factor = if matches!(list.get(0), Some(Value::String(_) | Value::Bytes(_))) { 2.0 + TRAVERSAL } else { 2.0 };
    (((list.len() as f64).powi(2) * factor) as u64).saturating_add(1 + LIST_COST)
}

fn traversal_cost(value: &Value<'_>) -> u64 {
    match value {
        Value::String(_) | Value::Bytes(_) => (value.bytes() as f64 * TRAVERSAL) as u64,
        Value::List(list) => list.iter().map(|item| traversal_cost(&item)).sum(),
        Value::Map(map) => map.iter().map(|(key, value)| traversal_cost(&key) + traversal_cost(&value)).sum(),
        _ => 1,
    }
}
