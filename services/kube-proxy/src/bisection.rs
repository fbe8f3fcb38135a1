//! Isolates the bad items of a batch that can only be accepted or rejected as a whole. Pure.

/// Splits rejected batches until only single items remain.
#[derive(Debug)]
pub struct Bisection<T> {
    accepted: Vec<T>,
    rejected: Vec<T>,
    open: Vec<Vec<T>>,
}

impl<T> Bisection<T> {
    pub fn new(all: Vec<T>) -> Self {
        Bisection { accepted: Vec::new(), rejected: Vec::new(), open: vec![all] }
    }

    /// Returns the next batch to test; `None` when finished.
    pub fn next(&self) -> Option<&[T]> {
        self.open.last().map(Vec::as_slice)
    }

    /// Records the result for the batch from [`Self::next`].
    pub fn record(&mut self, is_accepted: bool) {
        let Some(mut part) = self.open.pop() else { return };
        if is_accepted {
            self.accepted.append(&mut part);
        } else if part.len() < 2 {
            self.rejected.append(&mut part);
        } else {
            let second = part.split_off(part.len() / 2);
            self.open.extend([second, part]);
        }
    }

    /// Returns the accepted and the rejected items, in their original order.
    pub fn finish(self) -> (Vec<T>, Vec<T>) {
        (self.accepted, self.rejected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_item_does_not_block_others() {
        for (all, bad) in [(0..0, vec![]), (0..1, vec![0]), (0..9, vec![]), (0..9, vec![0, 5]), (0..9, vec![7, 8])] {
            let good: Vec<i32> = all.clone().filter(|one| !bad.contains(one)).collect();
            let mut bisection = Bisection::new(all.collect());
            while let Some(part) = bisection.next() {
                let is_accepted = !part.iter().any(|one| bad.contains(one));
                bisection.record(is_accepted);
            }
            assert_eq!(bisection.finish(), (good, bad));
        }
    }
}
