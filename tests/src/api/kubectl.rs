//! Tests each kubectl verb. No kubelet or controller runs; their writes are simulated with patches.

use anyhow::Result;

use super::shell;
use crate::support::stack::Stack;

pub async fn run(stack: Stack) -> Result<()> {
    shell::run(&stack, include_str!("kubectl.txt"), None)
}
