//! Maps the number of nodes to a TTL, with hysteresis to avoid flapping at a boundary. Pure.

/// Minimum node count, maximum node count and TTL in seconds.
const STEPS: [(usize, usize, u32); 5] =
    [(0, 100, 0), (90, 500, 15), (450, 1000, 30), (900, 2000, 60), (1800, usize::MAX, 300)];

/// The current index into [`STEPS`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Step(usize);

impl Step {
    /// Adjusts to the number of nodes and returns whether the TTL has changed.
    pub(super) fn follow(&mut self, nodes: usize) -> bool {
        let before = *self;
        while nodes > STEPS[self.0].1 {
            self.0 += 1;
        }
        while nodes < STEPS[self.0].0 {
            self.0 -= 1;
        }
        *self != before
    }

    pub(super) fn seconds(self) -> u32 {
        STEPS[self.0].2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_boundaries_have_hysteresis() {
        let mut step = Step::default();
        let cases = [(1, 0), (100, 0), (101, 15), (95, 15), (89, 0), (5000, 300), (1800, 300), (1799, 60), (0, 0)];
        for (nodes, seconds) in cases {
            step.follow(nodes);
            assert_eq!(step.seconds(), seconds, "{nodes} nodes");
        }
        assert!(step.follow(200) && !step.follow(200));
    }
}
