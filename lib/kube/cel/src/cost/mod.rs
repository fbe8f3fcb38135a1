//! Upstream's cost model: `estimate` bounds the cost of a program, and `meter` counts that of a run.
//!
//! Whether a rule is accepted depends on its estimate, so the model has upstream's oddities on purpose.

mod calls;
mod estimate;
mod meter;

use std::ops::{Add, Mul};

pub use estimate::estimate;
pub use meter::{Meter, sort_cost};

pub const LIST_COST: u64 = 10;
pub const MAP_COST: u64 = 30;
pub const MESSAGE_COST: u64 = 40;
/// The cost of `accumulator + [element]`, without that of the element.
pub const APPEND_COST: u64 = LIST_COST + 2;
/// The cost of an authorization check, which allows two in an expression.
const CHECK_COST: u64 = 350_000;
/// The cost of reading a character of a string.
const TRAVERSAL: f64 = 0.1;
/// The cost of a character in a regular expression.
const REGEX: f64 = 0.25;

/// The minimum and maximum of a cost or a size, as cel-go's `CostEstimate` and `SizeEstimate`. Arithmetic saturates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    pub min: u64,
    pub max: u64,
}

impl Bounds {
    const UNKNOWN: Bounds = Bounds::up_to(u64::MAX);

    const fn exactly(n: u64) -> Bounds {
        Bounds { min: n, max: n }
    }

    const fn up_to(max: u64) -> Bounds {
        Bounds { min: 0, max }
    }

    fn union(self, other: Bounds) -> Bounds {
        Bounds { min: self.min.min(other.min), max: self.max.max(other.max) }
    }

    fn map(self, apply: impl Fn(u64) -> u64) -> Bounds {
        Bounds { min: apply(self.min), max: apply(self.max) }
    }

    /// Multiplies and rounds up.
    fn scale(self, factor: f64) -> Bounds {
        self.map(|n| (n as f64 * factor).ceil() as u64)
    }
}

impl Add for Bounds {
    type Output = Bounds;

    fn add(self, other: Bounds) -> Bounds {
        Bounds { min: self.min.saturating_add(other.min), max: self.max.saturating_add(other.max) }
    }
}

impl Add<u64> for Bounds {
    type Output = Bounds;

    fn add(self, n: u64) -> Bounds {
        self + Bounds::exactly(n)
    }
}

impl Mul for Bounds {
    type Output = Bounds;

    fn mul(self, other: Bounds) -> Bounds {
        Bounds { min: self.min.saturating_mul(other.min), max: self.max.saturating_mul(other.max) }
    }
}

/// Returns the cost of searching a text with a regular expression, by their lengths.
fn search_cost(text: Bounds, pattern: Bounds) -> Bounds {
    (text + 1).scale(TRAVERSAL) * pattern.scale(REGEX)
}

/// Returns the cost of parsing a selector, in which every two characters can be a requirement.
fn selector_cost(length: Bounds) -> Bounds {
    length.scale(TRAVERSAL) + length.scale(0.5).scale((LIST_COST + MESSAGE_COST) as f64) + LIST_COST
}

/// Returns the cost of a function that creates a list in `steps` steps.
fn list_cost(steps: Bounds, factor: f64) -> Bounds {
    steps.scale(factor) + (1 + LIST_COST)
}
