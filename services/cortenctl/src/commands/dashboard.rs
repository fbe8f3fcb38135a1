//! `cortenctl dashboard` gets a one-time sign-in link for the web dashboard from a control plane, and opens it in a
//! browser.

use std::io::IsTerminal as _;
use std::process::{Command, Stdio};

use machine_api::v1::SignInLinkRequest;
use machine_api::web;

use crate::{Global, connect, context, output};

#[derive(Debug, clap::Args)]
pub(crate) struct Dashboard {
    /// Print the link without opening a browser. This is the default if the output is not a terminal
    #[arg(long)]
    print: bool,
    /// URL at which your browser reaches the dashboard, for example through a tunnel [default: the context's
    /// `dashboard` field, else port 10443 of cluster.dashboard.name or of the machine]
    #[arg(long, value_name = "https://HOST:PORT")]
    url: Option<String>,
}

pub(crate) async fn run(args: Dashboard, global: &Global) -> anyhow::Result<()> {
    let url = args.url.or(context::load(global)?.dashboard);
    anyhow::ensure!(url.as_ref().is_none_or(|url| url.starts_with("https://")), "the URL must begin with https://");
    let (address, mut client) = connect::control_plane_at(global).await?;
    let answer = client.sign_in_link(SignInLinkRequest {}).await?.into_inner();
    let host = if answer.host.is_empty() { machine_client::split(&address)?.0 } else { answer.host };
    let link = link(url, &host, &answer.code);
    output::text(&format!("{link}\n"))?;
    eprintln!("The link signs you in once, within {} minutes.", web::LINK_SECONDS / 60);
    if !answer.fingerprint.is_empty() {
        eprintln!("Your browser will not trust the certificate. Its SHA-256 fingerprint is\n{}", answer.fingerprint);
    }
    if !args.print && std::io::stdout().is_terminal() && open(&link).is_err() {
        eprintln!("No browser could be started: open the link yourself.");
    }
    Ok(())
}

/// Builds the sign-in link from `url` or, by default, from `host`. The one-time code goes into the URL's fragment,
/// which browsers do not send, so no proxy can log the code.
fn link(url: Option<String>, host: &str, code: &str) -> String {
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let url = url.unwrap_or_else(|| format!("https://{host}:{}", web::PORT));
    format!("{}/sign-in#{code}", url.trim_end_matches('/'))
}

fn open(link: &str) -> std::io::Result<()> {
    let program = match std::env::consts::OS {
        "macos" => "open",
        "windows" => "explorer",
        _ => "xdg-open",
    };
    // The process is not waited for, since it may run as long as the browser.
    Command::new(program).arg(link).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_lead_to_the_machine_unless_a_url_is_given() {
        assert_eq!(link(None, "fd00::1", "c"), "https://[fd00::1]:10443/sign-in#c");
        assert_eq!(link(Some("https://localhost:1/".into()), "a", "c"), "https://localhost:1/sign-in#c");
    }
}
