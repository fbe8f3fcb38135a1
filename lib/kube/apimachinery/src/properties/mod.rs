//! Property tests of patches, field ownership, selectors and numbers. Random input has a fixed seed, so that failures
//! are reproducible.

mod apply;
mod fuzz;
mod numbers;
mod objects;
mod patches;
mod selectors;

use fuzzing::Random;

/// Runs a test with `count` seeds, and reports the seed of a failure.
fn times(count: u64, property: impl Fn(&mut Random)) {
    struct Seed(u64);
    impl Drop for Seed {
        fn drop(&mut self) {
            if std::thread::panicking() {
                eprintln!("with seed {}", self.0);
            }
        }
    }
    for seed in 0..count {
        let _named_on_failure = Seed(seed);
        // Adjacent seeds would otherwise produce similar first numbers.
        property(&mut Random(Random(seed).next_u64()));
    }
}

/// Picks a random element.
fn one<'t, T>(random: &mut Random, of: &'t [T]) -> &'t T {
    &of[random.below(of.len())]
}
