//! Defines the command-line flags that override the size of a scheduler benchmark. Each workload (a [`Shape`]) has
//! default numbers of nodes, of pods that are scheduled beforehand, and of pods whose scheduling is measured.

use clap::Args;
use tests::support::shapes::Shape;

/// Sizes from the command line.
#[derive(Args, Clone, Debug, Default)]
pub struct Sizes {
    /// Number of nodes; the default depends on the shape.
    #[arg(long)]
    pub nodes: Option<usize>,
    /// Number of pods scheduled before the measurement.
    #[arg(long)]
    pub before: Option<usize>,
    /// Number of measured pods.
    #[arg(long)]
    pub pods: Option<usize>,
}

impl Sizes {
    /// Returns the numbers of nodes, pre-existing pods and measured pods.
    pub fn of(&self, shape: &Shape) -> (usize, usize, usize) {
        (self.nodes.unwrap_or(shape.nodes), self.before.unwrap_or(shape.before), self.pods.unwrap_or(shape.measured))
    }
}
