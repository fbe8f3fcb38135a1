//! `cortenctl services` lists, starts, stops and restarts the system services of machines, such as the kubelet.

use machine_api::v1::{Service, ServiceListRequest, ServiceRequest};

use crate::connect::Client;
use crate::machines::Machines;
use crate::output::{self, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Services {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    output: output::Output,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List all services (the default)
    List,
    /// Start a stopped or failed service
    Start {
        /// Name of the service, as shown by `services list`
        name: String,
    },
    /// Stop a service until it is started again
    Stop {
        /// Name of the service, as shown by `services list`
        name: String,
    },
    /// Restart a service
    #[command(after_help = crate::help::examples(&["services restart kubelet -n worker-1"]))]
    Restart {
        /// Name of the service, as shown by `services list`
        name: String,
    },
}

#[derive(Clone, Copy)]
enum Operation {
    Start,
    Stop,
    Restart,
}

pub(super) const HEADING: &[&str] = &["SERVICE", "STATE", "PID", "RESTARTS", "LAST EXIT"];

pub(crate) async fn run(args: Services, global: &Global) -> anyhow::Result<()> {
    let (operation, name) = match args.action {
        None | Some(Action::List) => return listing::print(global, args.output, HEADING, rows).await,
        Some(Action::Start { name }) => (Operation::Start, name),
        Some(Action::Stop { name }) => (Operation::Stop, name),
        Some(Action::Restart { name }) => (Operation::Restart, name),
    };
    let work = async |_: &str, mut client: Client| {
        let request = ServiceRequest { name: name.clone() };
        let result = match operation {
            Operation::Start => client.service_start(request).await.map(|_| "started")?,
            Operation::Stop => client.service_stop(request).await.map(|_| "stopped")?,
            Operation::Restart => client.service_restart(request).await.map(|_| "restarted")?,
        };
        Ok(vec![vec![name.clone(), result.to_owned()]])
    };
    let results = Machines::find(global).await?.require_explicit()?.run_sequentially(work).await;
    listing::show(args.output, &["SERVICE", "RESULT"], results)
}

/// Returns a row for each service of one machine, with the columns of [`HEADING`].
pub(super) async fn rows(mut client: Client) -> anyhow::Result<Rows> {
    let row = |service: Service| {
        // The machine reports the PID 0 for a service that has no process.
        let pid = if service.pid == 0 { String::new() } else { service.pid.to_string() };
        vec![service.name, service.state, pid, service.restarts.to_string(), service.detail]
    };
    Ok(client.service_list(ServiceListRequest {}).await?.into_inner().services.into_iter().map(row).collect())
}
