//! `cortenctl bgp` lists the BGP sessions between each machine and its routers. With `--routes`, it lists the routes
//! that each machine advertises instead.

use bgp_api::{Route, Session, Status};
use machine_api::v1::BgpRequest;

use crate::connect::Client;
use crate::output::{self, Rows};
use crate::{Global, listing};

#[derive(Debug, clap::Args)]
pub(crate) struct Bgp {
    /// List routes instead of sessions, with the reason for each route that is not advertised
    #[arg(long)]
    routes: bool,
    #[command(flatten)]
    output: output::Output,
}

pub(super) const HEADING: &[&str] = &["PEER", "ASN", "STATE", "SINCE", "BFD", "GRACEFUL", "ROUTES", "LAST ERROR"];
const ROUTES: &[&str] = &["PREFIX", "SOURCE", "COMMUNITIES", "WITHHELD"];

pub(crate) async fn run(args: Bgp, global: &Global) -> anyhow::Result<()> {
    let heading = if args.routes { ROUTES } else { HEADING };
    listing::print(global, args.output, heading, async |client| rows(client, BgpRequest { routes: args.routes }).await)
        .await
}

pub(super) async fn rows(mut client: Client, request: BgpRequest) -> anyhow::Result<Rows> {
    let status: Status = serde_json::from_slice(&client.bgp(request).await?.into_inner().status)?;
    if request.routes {
        return Ok(status.routes.into_iter().map(route_row).collect());
    }
    let waiting = status.waiting_for.map(|what| format!("waiting for {what}"));
    Ok(status.sessions.into_iter().map(|session| session_row(session, waiting.clone())).collect())
}

fn session_row(session: Session, waiting: Option<String>) -> Vec<String> {
    let errors: Vec<String> = [waiting, session.withheld, session.last_error].into_iter().flatten().collect();
    vec![
        session.peer,
        session.asn.to_string(),
        session.state,
        session.since,
        session.bfd.unwrap_or_else(|| "off".to_owned()),
        if session.graceful_restart { "yes" } else { "no" }.to_owned(),
        session.advertised.to_string(),
        errors.join("; "),
    ]
}

fn route_row(route: Route) -> Vec<String> {
    vec![route.prefix, route.source, route.communities.join(","), route.withheld.unwrap_or_default()]
}
