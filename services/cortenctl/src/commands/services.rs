//! services: list, start, stop, restart.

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
    Start { name: String },
    /// Stop a service until it is started again
    Stop { name: String },
    /// Stop a service and start it again
    Restart { name: String },
}

pub(super) const HEADING: &[&str] = &["SERVICE", "STATE", "PID", "RESTARTS", "LAST EXIT"];

pub(crate) async fn run(args: Services, global: &Global) -> anyhow::Result<()> {
    let Some((action, name)) = chosen(args.action) else {
        return listing::print(global, args.output, HEADING, rows).await;
    };
    let work = async |_: &str, mut client: Client| {
        let request = ServiceRequest { name: name.clone() };
        match action {
            "started" => client.service_start(request).await?,
            "stopped" => client.service_stop(request).await?,
            _ => client.service_restart(request).await?,
        };
        Ok(vec![vec![name.clone(), action.to_owned()]])
    };
    let results = Machines::find(global).await?.require_explicit()?.in_turn(work).await;
    listing::show(args.output, &["SERVICE", "RESULT"], results)
}

fn chosen(action: Option<Action>) -> Option<(&'static str, String)> {
    match action {
        None | Some(Action::List) => None,
        Some(Action::Start { name }) => Some(("started", name)),
        Some(Action::Stop { name }) => Some(("stopped", name)),
        Some(Action::Restart { name }) => Some(("restarted", name)),
    }
}

pub(super) async fn rows(mut client: Client) -> anyhow::Result<Rows> {
    let row = |s: Service| {
        let pid = if s.pid == 0 { String::new() } else { s.pid.to_string() };
        vec![s.name, s.state, pid, s.restarts.to_string(), s.detail]
    };
    Ok(client.service_list(ServiceListRequest {}).await?.into_inner().services.into_iter().map(row).collect())
}
