//! Selects the machines on which a command acts, and runs the command's work on each.
//!
//! The targets are those given with `-n`, else the nodes in the context, else all machines of the cluster. The
//! cluster's machines are discovered by asking an endpoint, which is the address of a control plane. A failure on one
//! machine does not stop the others: [`Results`] collects the outcomes.

use std::collections::BTreeMap;

use anyhow::{anyhow, bail};
use futures_util::future::join_all;
use machine_api::v1::VersionRequest;

use crate::connect::{self, Client, Credentials};
use crate::context::{self, Context};
use crate::names::Discovery;
use crate::output::{abridged, one_line};
use crate::{Global, confirm, names};

/// The target machines of a command.
#[derive(Debug)]
pub(crate) struct Machines {
    list: Vec<Machine>,
    selection: Selection,
    /// The discovery error, if the list may be incomplete.
    incomplete: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Selection {
    /// The user has listed the machines, so acting on all of them is intended.
    Explicit,
    /// The machines come from the context or from discovery.
    Implicit,
}

/// The outcome of a command on each machine, by its [display name](Credentials::display_name).
#[derive(Debug)]
pub(crate) struct Results<T>(pub(crate) Vec<(String, anyhow::Result<T>)>);

impl<T> Results<T> {
    /// Drops the NotFound errors if any machine has succeeded, because a service or an image may exist on only some
    /// machines.
    pub(crate) fn ignore_not_found(mut self) -> Self {
        if self.0.iter().any(|(_, result)| result.is_ok()) {
            self.0.retain(|(_, result)| !result.as_ref().is_err_and(is_not_found));
        }
        self
    }

    /// Returns the values by machine, and an error that lists the machines that failed.
    pub(crate) fn split(self) -> (Vec<(String, T)>, anyhow::Result<()>) {
        let mut done = Vec::new();
        let mut failed = Vec::new();
        for (name, result) in self.0 {
            match result {
                Ok(value) => done.push((name, value)),
                Err(error) => failed.push((name, one_line(&error))),
            }
        }
        let outcome = summarize_failures(&failed, failed.len() + done.len());
        (done, outcome)
    }

    /// Discards the values, and returns an error that lists the machines that failed.
    pub(crate) fn outcome(self) -> anyhow::Result<()> {
        let (_, outcome) = self.split();
        outcome
    }
}

pub(crate) fn is_not_found(error: &anyhow::Error) -> bool {
    error.downcast_ref::<tonic::Status>().is_some_and(|status| status.code() == tonic::Code::NotFound)
}

#[derive(Debug)]
struct Machine {
    /// `host` or `host:port`, as for `-n`.
    address: String,
    /// The Node name; empty if unknown.
    name: String,
    /// The endpoint through which the cluster was discovered, if this machine is the one that answered at that
    /// endpoint.
    endpoint: Option<String>,
    credentials: Credentials,
    /// The connection that discovery or a confirmation prompt has left open, or the error from opening it.
    client: Option<anyhow::Result<Client>>,
}

/// Where the list of target machines comes from.
#[derive(Debug, PartialEq)]
enum Source<'a> {
    NodesFlag(&'a [String]),
    ContextNodes(&'a [String]),
    /// Discover the machines through the first reachable one of these endpoints.
    Cluster(&'a [String]),
}

fn source<'a>(global: &'a Global, context: &'a Context) -> Source<'a> {
    if !global.nodes.is_empty() {
        Source::NodesFlag(&global.nodes)
    } else if !global.endpoints.is_empty() {
        Source::Cluster(&global.endpoints)
    } else if !context.nodes.is_empty() {
        Source::ContextNodes(&context.nodes)
    } else {
        Source::Cluster(&context.endpoints)
    }
}

impl Machines {
    /// Resolves the targets from flags and context. If the API server is down, falls back to the reachable endpoint and
    /// prints a warning.
    pub(crate) async fn find(global: &Global) -> anyhow::Result<Self> {
        if global.insecure {
            anyhow::ensure!(global.nodes.len() == 1, "--insecure requires exactly one machine address in -n");
            return Ok(Self::known(&global.nodes, &connect::insecure(global)?, Selection::Explicit));
        }
        let context = context::load(global)?;
        let credentials = connect::credentials(&context)?;
        match source(global, &context) {
            Source::NodesFlag(nodes) => Ok(Self::known(nodes, &credentials, Selection::Explicit)),
            Source::ContextNodes(nodes) => Ok(Self::known(nodes, &credentials, Selection::Implicit)),
            Source::Cluster(endpoints) => Self::of_cluster(endpoints, &credentials).await,
        }
    }

    /// Selects the control planes, which run the store (Corten's etcd): those given with `-n`, else all endpoints.
    pub(crate) fn of_control_plane(global: &Global) -> anyhow::Result<Self> {
        let context = context::load(global)?;
        let credentials = connect::credentials(&context)?;
        let endpoints = if global.endpoints.is_empty() { &context.endpoints } else { &global.endpoints };
        let addresses = if global.nodes.is_empty() { endpoints } else { &global.nodes };
        Ok(Self::known(addresses, &credentials, Selection::Explicit))
    }

    /// Selects the machines at `addresses`, without discovery.
    fn known(addresses: &[String], credentials: &Credentials, selection: Selection) -> Self {
        let machine = |address: &String| Machine {
            address: address.clone(),
            name: String::new(),
            endpoint: None,
            credentials: credentials.clone(),
            client: None,
        };
        Self { list: addresses.iter().map(machine).collect(), selection, incomplete: None }
    }

    async fn of_cluster(endpoints: &[String], credentials: &Credentials) -> anyhow::Result<Self> {
        let Discovery { endpoint, mut client, machines: response } = names::discover(endpoints, credentials).await?;
        let endpoint = names::own_address(&endpoint, &mut client).await;
        // If the endpoint is reached through a tunnel, the context may list tunnels to the other machines too.
        let tunnel_to = |name: &str| {
            if !connect::is_forwarded(&endpoint) {
                return None;
            }
            let (address, _) = credentials.server_names.iter().find(|(_, server_name)| *server_name == name)?;
            Some(address.clone())
        };
        let mut found = Self { list: Vec::new(), selection: Selection::Implicit, incomplete: None };
        match response {
            Ok(response) => {
                // `answering` marks the machine that has answered at the endpoint. It reuses the open connection.
                for machine in response {
                    let address = tunnel_to(&machine.name).unwrap_or(machine.address);
                    found.list.push(Machine {
                        address,
                        endpoint: machine.answering.then(|| endpoint.clone()),
                        client: machine.answering.then(|| Ok(client.clone())),
                        name: machine.name,
                        credentials: credentials.clone(),
                    });
                }
            }
            Err(status) => {
                let reason = format!("{endpoint} cannot list the cluster's machines: {}", one_line(&status.into()));
                eprintln!("cortenctl: {reason}");
                found.incomplete = Some(reason);
            }
        }
        // Add the machine at the endpoint if the list lacks it, as it does before that machine's Node is registered.
        if found.list.iter().all(|machine| machine.client.is_none()) {
            let address = endpoint;
            let credentials = credentials.clone();
            let client = Some(Ok(client));
            found.list.insert(0, Machine { address, name: String::new(), endpoint: None, credentials, client });
        }
        Ok(found)
    }

    /// Guards disruptive commands: fails unless the targets are explicit or there is only one machine.
    pub(crate) fn require_explicit(self) -> anyhow::Result<Self> {
        if self.selection == Selection::Explicit {
            return Ok(self);
        }
        self.require_complete()?;
        if self.list.len() == 1 {
            Ok(self)
        } else {
            Err(self.selection_error("acts only on the machines that -n names"))
        }
    }

    /// Fails if discovery may have missed machines.
    pub(crate) fn require_complete(&self) -> anyhow::Result<()> {
        match &self.incomplete {
            Some(reason) => bail!("{reason}: specify all of them with -n"),
            None => Ok(()),
        }
    }

    /// Runs `inspect` on each machine that can be reached, and keeps the connections for the step that follows.
    pub(crate) async fn preview(mut self, inspect: impl AsyncFn(&str, Client)) -> Self {
        let preview_one = async |machine: &mut Machine| {
            let client = machine.connect().await;
            if let Ok(client) = &client {
                inspect(machine.display_name(), client.clone()).await;
            }
            machine.client = Some(client);
        };
        join_all(self.list.iter_mut().map(&preview_one)).await;
        self
    }

    /// Asks for confirmation of `action`, followed by the machines' names. A machine that cannot be identified now is
    /// left out of the following step, and counts as failed.
    pub(crate) async fn confirm(mut self, global: &Global, action: &str) -> anyhow::Result<Self> {
        let named: Vec<String> =
            join_all(self.list.iter_mut().map(Machine::identify)).await.into_iter().flatten().collect();
        if !named.is_empty() {
            confirm::ask_in_cluster(global, &format!("{action} {}", named.join(", ")))?;
        }
        Ok(self)
    }

    /// Like [`Machines::connect_single`], and also returns a description of the machine for a confirmation prompt.
    pub(crate) async fn identify_single(mut self) -> anyhow::Result<(String, Client)> {
        let description = if let [machine] = &mut self.list[..] { machine.identify().await } else { None };
        Ok((description.unwrap_or_default(), self.connect_single().await?))
    }

    /// Connects to the target, failing unless there is exactly one.
    pub(crate) async fn connect_single(mut self) -> anyhow::Result<Client> {
        match self.list.as_mut_slice() {
            [] => bail!("no machine specified: use -n"),
            [machine] => machine.connect().await,
            _ => Err(self.selection_error("takes one machine: name it with -n")),
        }
    }

    /// Leaves out the machines with these host names.
    pub(crate) fn without(mut self, names: &[String]) -> Self {
        self.list.retain(|machine| !names.contains(&machine.name));
        self
    }

    /// Returns the address and credentials of each machine, for a command that connects again after failures.
    ///
    /// A machine is reached through the endpoint only if it is the only machine. With several machines, the endpoint
    /// may be a virtual IP that moves between them.
    pub(crate) fn targets(self) -> Vec<(String, Credentials)> {
        let are_several = self.list.len() > 1;
        let target = |machine: Machine| match machine.endpoint {
            Some(endpoint) if !are_several => (endpoint, machine.credentials),
            _ => (machine.address, machine.credentials),
        };
        self.list.into_iter().map(target).collect()
    }

    fn selection_error(&self, rule: &str) -> anyhow::Error {
        let describe = |machine: &Machine| match machine.name.as_str() {
            "" => machine.display_name().to_owned(),
            name => format!("{} ({name})", machine.address),
        };
        let list: Vec<String> = self.list.iter().map(describe).collect();
        anyhow!("this command {rule}; found {}: {}", list.len(), abridged(&list, ", "))
    }

    /// Runs `work` on one machine after the other, and continues after failures.
    pub(crate) async fn run_sequentially<T>(self, work: impl AsyncFn(&str, Client) -> anyhow::Result<T>) -> Results<T> {
        let mut results = Vec::new();
        for machine in self.list {
            results.push(machine.run(&work).await);
        }
        Results(results)
    }

    /// Runs `work` on many machines at once, so that the timeouts of unreachable machines do not add up.
    pub(crate) async fn run_concurrently<T>(self, work: impl AsyncFn(&str, Client) -> anyhow::Result<T>) -> Results<T> {
        Results(connect::bounded(self.list.into_iter().map(|machine| machine.run(&work))).await)
    }

    /// Runs `work`, which prints a stream, on each machine in turn or, if the streams are endless, on all at once.
    pub(crate) async fn stream(
        self,
        is_endless: bool,
        work: impl AsyncFn(&str, Client) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if !is_endless || !self.are_several() {
            return self.run_sequentially(work).await.ignore_not_found().outcome();
        }
        let follow = async |machine: Machine| {
            let (name, result) = machine.run(&work).await;
            // Report the error now, since the other streams may keep the command from ever ending.
            if let Err(error) = &result
                && !is_not_found(error)
            {
                eprintln!("cortenctl: {name}: {}", one_line(error));
            }
            (name, result)
        };
        Results(join_all(self.list.into_iter().map(&follow)).await).ignore_not_found().outcome()
    }

    /// Returns the machines' addresses by their display names.
    pub(crate) fn addresses(&self) -> BTreeMap<String, String> {
        self.list.iter().map(|machine| (machine.display_name().to_owned(), machine.address.clone())).collect()
    }

    pub(crate) fn are_several(&self) -> bool {
        self.list.len() > 1
    }
}

impl Machine {
    fn display_name(&self) -> &str {
        self.credentials.display_name(&self.address)
    }

    async fn run<T>(mut self, work: &impl AsyncFn(&str, Client) -> anyhow::Result<T>) -> (String, anyhow::Result<T>) {
        let mut name = self.display_name().to_owned();
        let result = async {
            let mut client = self.connect().await?;
            // If the address is the virtual IP, report the machine that holds it.
            let address = names::own_address(&self.address, &mut client).await;
            name = self.credentials.display_name(&address).to_owned();
            work(&name, client).await
        };
        let result = result.await;
        (name, result)
    }

    /// Describes the machine, and keeps the connection, so that the following step reaches the very machine that the
    /// user has confirmed.
    async fn identify(&mut self) -> Option<String> {
        let mut description = None;
        let connected = async {
            let mut client = self.connect().await?;
            let address = names::own_address(&self.address, &mut client).await;
            description = Some(confirm::identify(&address, &mut client).await?);
            Ok(client)
        };
        self.client = Some(connected.await);
        description
    }

    /// Returns the open connection, or opens one. For a discovered machine, a new connection fails unless the host name
    /// that the machine reports is the name of its Node.
    async fn connect(&mut self) -> anyhow::Result<Client> {
        if let Some(client) = self.client.take() {
            return client;
        }
        let _permit = connect::CONNECT_PERMITS.acquire().await;
        let mut client = self.credentials.open(&self.address).await?;
        if !self.name.is_empty() {
            let found = client.version(VersionRequest {}).await?.into_inner().hostname;
            anyhow::ensure!(found == self.name, "{found} answers at the address of Node {}", self.name);
        }
        Ok(client)
    }
}

/// Returns an error that lists the `failed` machines with their reasons, out of `all` machines.
fn summarize_failures(failed: &[(String, String)], all: usize) -> anyhow::Result<()> {
    if failed.is_empty() {
        return Ok(());
    }
    let describe = |(name, reason): &(String, String)| {
        // Prefix the reason with the machine's name, unless the reason already mentions that name. `dev-10` does not
        // count as a mention of `dev-1`.
        let is_named = reason.split(name.as_str()).skip(1).any(|rest| !rest.starts_with(char::is_alphanumeric));
        if is_named { reason.clone() } else { format!("{name}: {reason}") }
    };
    let text = abridged(&failed.iter().map(describe).collect::<Vec<_>>(), "; ");
    if all == 1 {
        bail!(text)
    }
    bail!("failed on {} of {all} machines: {text}", failed.len())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    fn list(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn flags_override_context_and_nodes_override_endpoints() {
        // `flags` and `context` are pairs of (nodes, endpoints). `expected` is the `Source` with its addresses.
        for (flags, context, expected) in [
            (("a b", "c"), ("d", "e"), ("named", "a b")),
            (("", "c"), ("d", "e"), ("cluster", "c")),
            (("", ""), ("d f", "e"), ("context", "d f")),
            (("", ""), ("", "e g"), ("cluster", "e g")),
        ] {
            let global = Global {
                config: None,
                context: None,
                nodes: list(flags.0),
                server_names: BTreeMap::new(),
                credentials: None,
                endpoints: list(flags.1),
                insecure: false,
                fingerprint: None,
                yes: false,
            };
            let context = Context {
                dashboard: None,
                nodes: list(context.0),
                endpoints: list(context.1),
                server_names: Default::default(),
                ca: String::new(),
                crt: String::new(),
                key: String::new(),
            };
            let (kind, found) = match source(&global, &context) {
                Source::NodesFlag(found) => ("named", found),
                Source::ContextNodes(found) => ("context", found),
                Source::Cluster(found) => ("cluster", found),
            };
            assert_eq!((kind, found.join(" ").as_str()), expected);
        }
    }

    #[test]
    fn failures_name_their_machines() {
        // The arguments are the failures as (machine, reason), and the total number of machines.
        let failed = |pairs: &[(&str, &str)], all| {
            let pairs: Vec<_> = pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
            summarize_failures(&pairs, all).map_err(|error| error.to_string())
        };
        assert_eq!(failed(&[], 2), Ok(()));
        assert_eq!(failed(&[("a", "disk is full")], 1).unwrap_err(), "a: disk is full");
        assert_eq!(failed(&[("h1", "cannot connect to h1")], 1).unwrap_err(), "cannot connect to h1");
        assert_eq!(
            failed(&[("h1", "no"), ("h3", "cannot connect to h3")], 3).unwrap_err(),
            "failed on 2 of 3 machines: h1: no; cannot connect to h3"
        );
    }

    #[test]
    fn absence_is_an_error_only_if_no_machine_has_the_thing() {
        use tonic::Code::{Internal, NotFound, Ok as Found};
        for (codes, is_ok) in [([Found, NotFound], true), ([NotFound, NotFound], false), ([Found, Internal], false)] {
            let result = |code| if code == Found { Ok(()) } else { Err(tonic::Status::new(code, "no").into()) };
            let results = Results(codes.map(|code| (String::new(), result(code))).into());
            assert_eq!(results.ignore_not_found().outcome().is_ok(), is_ok, "{codes:?}");
        }
    }

    #[tokio::test]
    async fn connections_are_opened_concurrently_up_to_a_limit() {
        connect::install_provider();
        let credentials = Credentials { tls: pki::unverified_client(), server_names: Default::default() };
        for is_stream in [false, true] {
            let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let machines = Machines::known(
                &vec![silent.local_addr().unwrap().to_string(); 300],
                &credentials,
                Selection::Explicit,
            );
            // The listener never completes a TLS handshake, so exactly `CONCURRENCY` connections must arrive.
            let command = async {
                if is_stream {
                    let is_endless = true;
                    machines.stream(is_endless, async |_, _| Ok(())).await
                } else {
                    machines.run_concurrently(async |_, _| Ok(())).await.outcome()
                }
            };
            let count = async {
                let mut held = Vec::new();
                for _ in 0..connect::CONCURRENCY {
                    held.push(timeout(Duration::from_secs(8), silent.accept()).await.unwrap().unwrap());
                }
                // No further connection may arrive.
                assert!(timeout(Duration::from_millis(100), silent.accept()).await.is_err(), "{}", held.len());
            };
            tokio::select! {
                outcome = command => panic!("{outcome:?}"),
                () = count => {}
            }
        }
    }

    #[tokio::test]
    async fn single_machine_commands_list_candidates() {
        connect::install_provider();
        let machines = |names: &[&str], selection| Machines {
            list: names
                .iter()
                .map(|name| Machine {
                    address: format!("{name}.example"),
                    name: (*name).to_owned(),
                    endpoint: Some("shared.example".to_owned()),
                    credentials: Credentials { tls: pki::unverified_client(), server_names: Default::default() },
                    client: None,
                })
                .collect(),
            selection,
            incomplete: None,
        };
        // A single machine is reached through the endpoint, and several machines at their own addresses.
        assert_eq!(machines(&["a"], Selection::Implicit).targets()[0].0, "shared.example");
        assert_eq!(machines(&["a", "b"], Selection::Implicit).targets()[0].0, "a.example");
        let expected = "this command acts only on the machines that -n names; found 2: a.example (a), b.example (b)";
        assert_eq!(machines(&["a", "b"], Selection::Implicit).require_explicit().unwrap_err().to_string(), expected);
        let expected = "this command takes one machine: name it with -n; found 2: a.example (a), b.example (b)";
        assert_eq!(
            machines(&["a", "b"], Selection::Explicit).connect_single().await.unwrap_err().to_string(),
            expected
        );
        assert!(
            machines(&["a", "b"], Selection::Explicit).require_explicit().is_ok()
                && machines(&["a"], Selection::Implicit).require_explicit().is_ok()
        );
    }
}
