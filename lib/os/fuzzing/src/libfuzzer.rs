//! Hands a target to libFuzzer. `.cargo/fuzzer.toml` has the flags for the compiler and for the fuzzer.

use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::{env, fs, io, thread};

/// Fuzzes `target`, and then ends the process. The corpus and any failing inputs are kept for the next run in
/// `.corten/fuzz/TEST/`, where TEST is the name of the calling test.
pub fn run(seeds: &[&[u8]], target: &mut dyn FnMut(&[u8]) -> bool) -> io::Result<()> {
    // The test harness names each thread after its test.
    let thread = thread::current();
    let test = thread.name().and_then(|path| path.rsplit("::").next()).unwrap_or_default();
    let directory = Path::new(env!("CARGO_WORKSPACE_DIR")).join(".corten/fuzz").join(test);
    fs::create_dir_all(directory.join("corpus"))?;
    env::set_current_dir(directory)?;
    for (index, seed) in seeds.iter().enumerate() {
        fs::write(format!("corpus/seed-{index}"), seed)?;
    }
    start(AssertUnwindSafe(target));
    Ok(())
}

/// Runs libFuzzer through the crate `bolero`. The target's result, whether it has accepted the input, is not needed.
fn start(mut target: AssertUnwindSafe<&mut dyn FnMut(&[u8]) -> bool>) {
    bolero::check!().for_each(move |input: &[u8]| {
        (*target)(input);
    });
}
