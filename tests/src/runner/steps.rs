//! Runs the steps of a slow scenario, and follows `--pause`.

use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use qemu::up;

pub struct Steps<'a> {
    start: Instant,
    /// Prints what may tell why a step has failed.
    explain: &'a dyn Fn(),
    first_failure: Option<anyhow::Error>,
}

impl<'a> Steps<'a> {
    pub fn new(start: Instant, explain: &'a dyn Fn()) -> Self {
        Steps { start, explain, first_failure: None }
    }

    /// Runs one step. With `--pause`, a failure leaves everything running until the user repeats or skips the step, and
    /// is returned only by [`Steps::finish`].
    pub fn run(&mut self, name: &str, mut step: impl FnMut() -> Result<()>) -> Result<()> {
        loop {
            up::progress(self.start, name);
            let Err(error) = step().with_context(|| name.to_owned()) else { return Ok(()) };
            (self.explain)();
            if !super::options().pause {
                return Err(error);
            }
            up::progress(self.start, &format!("{error:#}\npaused; Enter goes on, and r with Enter repeats the step"));
            self.first_failure.get_or_insert(error);
            let mut answer = String::new();
            if std::io::stdin().read_line(&mut answer)? == 0 {
                bail!("{name}: the input has ended during a pause");
            }
            if answer.trim() != "r" {
                return Ok(());
            }
        }
    }

    /// Fails if any step has failed, even one that has passed when it was repeated.
    pub fn finish(self) -> Result<()> {
        self.first_failure.map_or(Ok(()), Err)
    }
}
