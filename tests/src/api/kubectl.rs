//! Tests each kubectl verb, with two generations of kubectl. No kubelet or controller runs; their writes are simulated
//! with patches.

use anyhow::Result;

use super::shell;
use crate::support::packages;
use crate::support::stack::Stack;

const SESSION: &str = include_str!("kubectl.txt");

/// With the kubectl of Debian testing, whichever that is.
pub async fn newest(stack: Stack) -> Result<()> {
    let files = image::files_of_next(&["kubectl"], &["usr/bin/kubectl"])?;
    shell::run(&stack, SESSION, files.first().and_then(|(_, file)| file.parent()))
}

pub async fn old(stack: Stack) -> Result<()> {
    let Some(programs) = packages::programs(&["kubernetes-client=1.34.3"])? else { return Ok(()) };
    shell::run(&stack, SESSION, Some(&programs))
}
