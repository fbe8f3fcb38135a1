//! Asks and changes one GPU through the layer's `nvidia-smi`, which creates the host's device nodes by itself.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use super::mig::{Mode, Step};
use super::program;

/// Allows for a reset of the GPU and the start of its firmware.
const DEADLINE: Duration = Duration::from_secs(60);

/// Exit codes from nvidia-smi(1).
const NOT_SUPPORTED: i32 = 3;
const NOT_FOUND: i32 = 6;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Program(#[from] program::Error),
    #[error("nvidia-smi gave an answer of unknown form: {0:.100}")]
    Answer(String),
    #[error("the change of its MIG mode is pending")]
    Pending,
}

pub struct Smi<'a> {
    pub program: &'a Path,
    pub libraries: &'a Path,
    pub address: &'a str,
}

impl Smi<'_> {
    /// Initializes the GPU and keeps it so. Otherwise each process would wait for that, and newer GPUs would lose
    /// their MIG mode. Unlike a device that we hold open, this lasts through our restarts and hinders no reset.
    pub fn enable_persistence(&self) -> Result<(), Error> {
        self.run(&["-pm", "1"], Some(NOT_SUPPORTED)).map(drop)
    }

    /// Returns the MIG mode, and the size of the memory in bytes.
    pub fn query(&self) -> Result<(Mode, Option<u64>), Error> {
        let answer = self.run(&["--query-gpu=mig.mode.current,memory.total", "--format=csv,noheader,nounits"], None)?;
        summary(&answer).ok_or_else(|| Error::Answer(answer.trim().to_owned()))
    }

    /// Returns the ID and the profile of each GPU instance.
    pub fn instances(&self) -> Result<Vec<(u32, String)>, Error> {
        Ok(self.run(&["mig", "-lgi"], Some(NOT_FOUND))?.lines().filter_map(instance).collect())
    }

    pub fn perform(&self, step: &Step) -> Result<(), Error> {
        match step {
            Step::DestroyInstances => {
                self.run(&["mig", "-dci"], Some(NOT_FOUND))?;
                self.run(&["mig", "-dgi"], Some(NOT_FOUND)).map(drop)
            }
            Step::SetMode(mode) => {
                self.run(&["-mig", if *mode == Mode::Enabled { "1" } else { "0" }], None)?;
                // It also succeeds if it could not reset the GPU.
                if self.query()?.0 == *mode { self.enable_persistence() } else { Err(Error::Pending) }
            }
            Step::Create(profiles) => self.run(&["mig", "-cgi", &profiles.join(","), "-C"], None).map(drop),
        }
    }

    /// Treats the exit code `harmless` as an empty answer.
    fn run(&self, arguments: &[&str], harmless: Option<i32>) -> Result<String, Error> {
        let mut command = Command::new(self.program);
        command.args(arguments).args(["-i", self.address]).env_clear().env("LD_LIBRARY_PATH", self.libraries);
        match program::run(command, DEADLINE) {
            Err(error) if harmless.is_some() && error.code() == harmless => Ok(String::new()),
            outcome => Ok(outcome?),
        }
    }
}

/// Parses `Enabled, 40960`. A value that the GPU does not have is in brackets, such as `[N/A]`.
fn summary(answer: &str) -> Option<(Mode, Option<u64>)> {
    let (mode, mebibytes) = answer.lines().next()?.split_once(", ")?;
    let mode = match mode.trim_matches(['[', ']']) {
        "Enabled" => Mode::Enabled,
        "Disabled" => Mode::Disabled,
        "N/A" | "Not Supported" => Mode::Unsupported,
        _ => return None,
    };
    Some((mode, mebibytes.trim().parse().ok().map(|mebibytes: u64| mebibytes << 20)))
}

/// Parses a row of the table whose columns are GPU, name, profile ID, instance ID and placement.
fn instance(line: &str) -> Option<(u32, String)> {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["|", _, "MIG", profile, _, id, ..] => Some((id.parse().ok()?, profile.to_owned())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_understood() {
        for (answer, expected) in [
            ("Enabled, 40960\n", Some((Mode::Enabled, Some(40 << 30)))),
            ("[N/A], [N/A]\n", Some((Mode::Unsupported, None))),
            ("[GPU requires reset], 1\n", None),
            ("", None),
        ] {
            assert_eq!(summary(answer), expected, "{answer}");
        }
        for (line, expected) in [
            ("| GPU   Name             Profile  Instance   Placement  |", None),
            ("|   0  MIG 3g.20gb          9        2          0:4     |", Some((2, "3g.20gb".to_owned()))),
            ("|   7  MIG 1g.10gb+me      20       13          6:1     |", Some((13, "1g.10gb+me".to_owned()))),
        ] {
            assert_eq!(instance(line), expected, "{line}");
        }
    }
}
