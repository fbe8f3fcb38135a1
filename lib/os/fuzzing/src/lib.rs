//! Fuzz targets that are also unit tests.
//!
//! A target can run in two ways: on a fixed series of mutations under `cargo test`, and guided by coverage under
//! `cargo fuzzer`. This crate must never be linked into the product. Start reading at [`check`].

#[cfg(fuzzing_libfuzzer)]
mod libfuzzer;
mod random;

use std::panic::{AssertUnwindSafe, catch_unwind};

pub use random::Random;

/// Runs a fuzz target on the `seeds`, which must be valid inputs, and then on `rounds` mutated seeds. The mutations are
/// the same in every run. Under `cargo fuzzer`, libFuzzer takes over after that, and this function does not return.
///
/// The target returns true if the parser accepted the input, and panics if it finds a fault.
///
/// # Panics
/// If the target panics, or rejects a seed: mutations of an invalid seed would hardly get past the first check.
pub fn check(rounds: usize, seeds: &[impl AsRef<[u8]>], mut target: impl FnMut(&[u8]) -> bool) {
    let seeds: Vec<&[u8]> = seeds.iter().map(AsRef::as_ref).collect();
    run(rounds, &seeds, &mut target);
    #[cfg(fuzzing_libfuzzer)]
    if let Err(error) = libfuzzer::run(&seeds, &mut target) {
        panic!("cannot write the corpus: {error}");
    }
}

/// Runs [`check`] for a parser of text. Invalid UTF-8 is replaced.
pub fn check_text(rounds: usize, seeds: &[impl AsRef<[u8]>], mut target: impl FnMut(&str) -> bool) {
    check(rounds, seeds, |input| target(&String::from_utf8_lossy(input)));
}

fn run(rounds: usize, seeds: &[&[u8]], target: &mut dyn FnMut(&[u8]) -> bool) {
    let mut accepts = |input: &[u8]| {
        catch_unwind(AssertUnwindSafe(|| target(input)))
            .unwrap_or_else(|_| panic!("the target panicked on b\"{}\"", input.escape_ascii()))
    };
    assert!(!seeds.is_empty(), "a target needs a seed");
    for seed in seeds {
        assert!(accepts(seed), "the target rejects its seed b\"{}\"", seed.escape_ascii());
    }
    // From here on the target may reject an input, but it must not panic.
    accepts(&[]);
    let mut random = Random(0x5eed);
    for seed in seeds.iter().cycle().take(rounds) {
        let mut input = seed.to_vec();
        // `mutate` usually shifts bytes, which a binary format rejects at its first length field. Half of the rounds
        // therefore only overwrite bytes in place.
        if random.below(2) == 0 {
            random.overwrite(&mut input);
        } else {
            random.mutate(&mut input);
        }
        accepts(&input);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn inputs_vary_and_are_the_same_in_every_run() {
        let inputs = || {
            let mut seen = BTreeSet::new();
            check(100, &["a valid input"], |input| seen.insert(input.to_vec()));
            seen
        };
        assert!(inputs().len() > 50);
        assert_eq!(inputs(), inputs());
    }

    #[test]
    #[should_panic(expected = "the target panicked on b\"")]
    fn an_unchecked_length_is_found() {
        // The first byte is the length of the rest, and this parser trusts it without a bounds check.
        check(100, &[b"\x03abc"], |input| {
            input.split_first().is_some_and(|(length, rest)| rest[..usize::from(*length)].is_ascii())
        });
    }

    #[test]
    #[should_panic(expected = "rejects its seed b\"one\"")]
    fn seeds_must_be_valid() {
        check_text(0, &["1", "one"], |text| text.parse::<u8>().is_ok());
    }
}
