//! Implements shared counters (KEP-4815). The partitions of a physical device consume the same counters, which prevents
//! overlapping partitions from being allocated together.
//!
//! A pool defines its counters in some ResourceSlices and its devices in others. The remaining amount of a counter is
//! not stored, but computed from the pool's newest generation and the allocated devices.
//!
//! For example, a GPU can publish its memory as a counter, and each possible partition as a device that consumes some
//! of it. The device search allocates a partition only if enough of the counter remains.

use std::collections::HashMap;

use apimachinery::quantity::Quantity;
use apimachinery::tree;
use serde_json::Value;

use crate::objects::SliceObject;

/// The quantity that a slice defines for one counter, or that a device consumes of it.
#[derive(Debug)]
pub struct Amount {
    set: Box<str>,
    counter: Box<str>,
    value: Quantity,
}

impl Amount {
    /// Reads `sharedCounters` or `consumesCounters`, whose entries name their set in the field `set_field`.
    pub fn read_all(sets: &Value, set_field: &str) -> Vec<Amount> {
        let mut amounts = Vec::new();
        for set in sets.as_array().into_iter().flatten() {
            for (name, counter) in set["counters"].as_object().into_iter().flatten() {
                let value = Quantity::parse(tree::str_at(counter, &["value"])).unwrap_or(Quantity::ZERO);
                let set = tree::str_at(set, &[set_field]).into();
                let counter = name.as_str().into();
                // The API accepts negative values. They count as zero, so that they cannot make room for other devices.
                amounts.push(Amount { set, counter, value: value.max(Quantity::ZERO) });
            }
        }
        amounts
    }

    fn key<'a>(&'a self, slice: &'a SliceObject) -> [&'a str; 4] {
        [&slice.spec.driver, &slice.spec.pool.name, &self.set, &self.counter]
    }
}

/// The remaining amounts of counters, by driver, pool, counter set and name. In all methods, `slice` is any
/// ResourceSlice of the pool and serves only to identify that pool.
#[derive(Debug, Default)]
pub struct Counters<'a>(HashMap<[&'a str; 4], Quantity>);

impl<'a> Counters<'a> {
    /// Adds counters. If a pool defines the same counter twice, the smaller value applies.
    pub fn define(&mut self, slice: &'a SliceObject, amounts: &'a [Amount]) {
        for amount in amounts {
            let left = self.0.entry(amount.key(slice)).or_insert(amount.value);
            *left = amount.value.min(*left);
        }
    }

    /// Tells whether all the counters exist and have these amounts left.
    pub fn has_enough(&self, slice: &'a SliceObject, amounts: &'a [Amount]) -> bool {
        amounts.iter().all(|amount| self.0.get(&amount.key(slice)).is_some_and(|left| *left >= amount.value))
    }

    pub fn consume(&mut self, slice: &'a SliceObject, amounts: &'a [Amount]) {
        self.apply(slice, amounts, Quantity::sub);
    }

    pub fn release(&mut self, slice: &'a SliceObject, amounts: &'a [Amount]) {
        self.apply(slice, amounts, Quantity::add);
    }

    fn apply(&mut self, slice: &'a SliceObject, amounts: &'a [Amount], change: fn(Quantity, Quantity) -> Quantity) {
        for amount in amounts {
            self.0.entry(amount.key(slice)).and_modify(|left| *left = change(*left, amount.value));
        }
    }
}
