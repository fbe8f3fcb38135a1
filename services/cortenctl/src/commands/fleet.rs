//! `cortenctl machines` lists the cluster's Machine objects, with the power state and the last repair of each server.
//! Unlike a list of Nodes, it includes the servers that are powered off.

use machine_api::v1::{FleetMachine, FleetRequest};

use crate::{Global, connect, output};

#[derive(Debug, clap::Args)]
pub(crate) struct Fleet {
    #[command(flatten)]
    output: output::Output,
}

const HEADING: &[&str] = &["NAME", "PHASE", "POWER", "POOL", "BMC", "LAST OPERATION", "PROBLEMS"];

pub(crate) async fn run(args: Fleet, global: &Global) -> anyhow::Result<()> {
    let machines = connect::control_plane(global).await?.fleet(FleetRequest {}).await?.into_inner().machines;
    let row = |FleetMachine { name, phase, power, pool, bmc, last_operation, problems, .. }| {
        vec![name, phase, power, pool, bmc, last_operation, problems.join("; ")]
    };
    output::print(args.output, HEADING, &Vec::from_iter(machines.into_iter().map(row)))
}
