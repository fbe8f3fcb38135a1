//! Starts CRI-O once the layer with its programs is mounted.

use daemon::Outcome;
use init_api::{Reply, Request, State};

use crate::crio::SERVICE;
use crate::machine::Machine;

/// PID 1 gives up on a service whose program is missing, as CRI-O's is until its layer has been fetched. Meanwhile the
/// health check `services` reports that.
pub(super) async fn start_if_failed(machine: &Machine) -> Outcome {
    let Reply::Services(services) = machine.init.call(Request::ServiceList).await? else {
        return Err("unexpected reply from init to ServiceList".into());
    };
    if services.iter().any(|service| service.name == SERVICE && matches!(service.state, State::Failed(_))) {
        machine.init.call(Request::ServiceStart(SERVICE.to_owned())).await?;
    }
    Ok(())
}
