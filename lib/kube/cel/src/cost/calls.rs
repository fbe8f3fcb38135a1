//! Cost estimates for single calls.
//!
//! Mirrors cel-go's `checker/cost.go`, and `CostEstimator.EstimateCallCost` in `k8s.io/apiserver/pkg/cel/library`.

use super::{Bounds, CHECK_COST, REGEX, TRAVERSAL, list_cost, search_cost, selector_cost};
use crate::ast::Call;
use crate::functions::CostClass;
use crate::types::Type;

/// The length of the regular expression that the validation of an unknown format is charged for.
const FORMAT_REGEX_SIZE: f64 = 128.0;
/// The bytes in an IP address.
const ADDRESS: Bounds = Bounds { min: 4, max: 16 };

/// The static information about an argument or a receiver.
pub struct Argument {
    pub of: Type,
    pub literal: Option<i64>,
    pub size: Option<Bounds>,
    /// The declared size of its elements.
    pub item_size: Option<Bounds>,
}

/// The cost of a call without that of its arguments, and the size of its result if that is known.
type CallEstimate = (Bounds, Option<Bounds>);

pub fn estimate_call(cost_class: CostClass, call: &Call, args: &[Argument]) -> CallEstimate {
    let size = |i: usize| args.get(i).and_then(|arg| arg.size).unwrap_or(Bounds::UNKNOWN);
    let literal = |i: usize, default: u64| args[i].literal.map_or(default, |n| u64::try_from(n).unwrap_or(0));
    let read = |i: usize| size(i).scale(TRAVERSAL);
    let created = |steps: Bounds, factor: f64| (list_cost(steps, factor), Some(steps));
    let item_size = || args[0].item_size.unwrap_or(Bounds::UNKNOWN);
    let one = Bounds::exactly(1);
    let cost = match cost_class {
        CostClass::Unit | CostClass::Dyn | CostClass::Index | CostClass::InMap | CostClass::Alternative => one,
        CostClass::Canonical => size(0).scale(2.0 * TRAVERSAL),
        // Upstream has no formula for the form without a receiver.
        CostClass::Matches if !call.member => one,
        CostClass::Matches => search_cost(size(0), size(1)),
        CostClass::Check => Bounds::exactly(CHECK_COST),
        CostClass::Selector => selector_cost(size(1)),
        CostClass::Equal
            if call.name == "_==_"
                && let Some(cost) = opaque_equality(&args[0], &args[1]) =>
        {
            cost
        }
        CostClass::Equal | CostClass::Compare => {
            let shorter = size(0).max.min(size(1).max);
            Bounds { min: shorter.min(1), max: shorter }.scale(TRAVERSAL)
        }
        CostClass::InList => size(1).scale(1.0),
        CostClass::Affix => read(1),
        CostClass::Contains => read(0) * read(1),
        CostClass::Format | CostClass::Parse => read(0),
        CostClass::Validate => read(1).scale(FORMAT_REGEX_SIZE * REGEX),
        CostClass::Sets(factor) => (size(0) * size(1)).scale(factor.into()) + 1,
        CostClass::Within { cidr, parses } => {
            let masking = if cidr { ADDRESS.scale(TRAVERSAL) + 1 } else { Bounds::default() };
            (ADDRESS + ADDRESS).scale(TRAVERSAL) + masking + if parses { read(1) } else { Bounds::default() }
        }
        CostClass::Traverse => match &args[0].of {
            Type::List(of) if matches!(**of, Type::String | Type::Bytes) => {
                size(0) * (item_size().scale(TRAVERSAL) + 1)
            }
            Type::List(_) => size(0),
            _ => read(0),
        },
        CostClass::Append => return (one, Some(size(0) + size(1))),
        CostClass::Concat => return ((size(0) + size(1)).scale(TRAVERSAL), Some(size(0) + size(1))),
        CostClass::Transform => return (read(0), Some(size(0))),
        CostClass::Encode => return (read(0), Some(Bounds { max: size(0).max.wrapping_mul(4), ..size(0) })),
        CostClass::Decode => return (read(0), Some(Bounds { min: size(0).min / 4, ..size(0) })),
        CostClass::Quote => return (read(0), Some(Bounds { max: size(0).max.saturating_mul(2), ..size(0) } + 2)),
        CostClass::Find => return (search_cost(size(0), size(1)), Some(Bounds::up_to(size(0).max))),
        CostClass::Replace => return (size(0).scale(2.0 * TRAVERSAL), Some(replaced(size(0), size(1), size(2)))),
        CostClass::Split => {
            let most = args.get(2).and_then(|limit| limit.literal).map_or(size(0).max, i64::cast_unsigned);
            return (size(0).scale(2.0 * TRAVERSAL), Some(Bounds::up_to(most)));
        }
        CostClass::Join => {
            let is_list = matches!(args[0].of, Type::List(_));
            let items = if is_list { size(0) * item_size() } else { Bounds::default() };
            let joined = if args.len() > 1 { items + size(1) * size(0).map(|n| n.saturating_sub(1)) } else { items };
            return (joined.scale(TRAVERSAL), Some(joined));
        }
        CostClass::Slice => return created(Bounds::exactly(literal(2, size(0).max).wrapping_sub(literal(1, 0))), 1.0),
        CostClass::Range => return created(Bounds::exactly(literal(0, u64::MAX)), 1.0),
        CostClass::Reverse => return created(size(0), 1.0),
        CostClass::Flatten => return created(size(0), if args.len() > 1 { literal(1, u64::MAX) as f64 } else { 1.0 }),
        CostClass::Distinct => return created(size(0) * size(0), 2.0),
        CostClass::Sort if let Type::List(of) = &args[0].of => return sort_estimate(size(0), of),
        CostClass::Sort => return sort_estimate(size(0), &Type::Dyn),
    };
    (cost, None)
}

pub fn sort_estimate(count: Bounds, keys: &Type) -> CallEstimate {
    let factor = if matches!(keys, Type::String | Type::Bytes | Type::Dyn) { 2.0 + TRAVERSAL } else { 2.0 };
    (list_cost(count * count, factor), Some(count * count))
}

/// Returns the cost of `==` for the types of Kubernetes' libraries.
fn opaque_equality(a: &Argument, b: &Argument) -> Option<Bounds> {
    let max = match a.of {
        _ if a.of != b.of => return None,
        Type::Quantity | Type::Semver | Type::Ip | Type::Cidr => 1,
        Type::Url => b.size.map_or(1, |size| size.max),
        Type::Format => 64,
        _ => return None,
    };
    Some(Bounds { min: 1, max }.scale(TRAVERSAL))
}

/// Returns the size of a text in which all occurrences of `old` are replaced with `new`.
fn replaced(text: Bounds, old: Bounds, new: Bounds) -> Bounds {
    let bound = |text: u64, old: u64, new: u64, is_kept: bool| match old {
        0 => text.saturating_add(1).saturating_mul(new).saturating_add(text),
        _ if is_kept => text,
        _ => text.div_ceil(old).saturating_mul(new),
    };
    Bounds {
        min: bound(text.min, old.max, new.min, old.max <= new.min),
        max: bound(text.max, old.min, new.max, new.max <= old.min),
    }
}
