//! `cortenctl token` manages the bootstrap tokens with which workers join, with the same subcommands as kubeadm.

use std::time::Duration;

use apimachinery::duration;
use machine_api::v1::{TokenCreateRequest, TokenDeleteRequest, TokenListRequest};

use crate::Global;
use crate::connect;
use crate::output::{self, Output};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Token {
    /// Create a bootstrap token and print it
    #[command(after_help = crate::help::examples(&["token create --ttl 2h"]))]
    Create {
        /// Lifetime of the token, such as 2h30m; 0 means that it never expires
        #[arg(long, default_value = "24h", value_parser = parse_ttl, value_name = "DURATION")]
        ttl: Duration,
        /// Description of the token's purpose
        #[arg(long, default_value = "", hide_default_value = true)]
        description: String,
    },
    /// List all bootstrap tokens
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Delete bootstrap tokens, so that machines can no longer join with them
    Delete {
        /// Tokens or token IDs (the part before the dot)
        #[arg(required = true)]
        tokens: Vec<String>,
    },
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    duration::parse(text).map_err(|error| error.to_string())
}

pub(crate) async fn run(args: Token, global: &Global) -> anyhow::Result<()> {
    let mut client = connect::control_plane(global).await?;
    match args {
        Token::Create { ttl, description } => {
            // Round up to whole seconds. Otherwise a TTL below one second would become 0, which never expires.
            let ttl_seconds = if ttl.subsec_nanos() > 0 { ttl.as_secs() + 1 } else { ttl.as_secs() };
            let response = client.token_create(TokenCreateRequest { ttl_seconds, description }).await?;
            output::text(&format!("{}\n", response.into_inner().token))?;
        }
        Token::List { output } => {
            let tokens = client.token_list(TokenListRequest {}).await?.into_inner().tokens;
            let expires = |time: String| if time.is_empty() { "never".to_owned() } else { time };
            let row = |token: machine_api::v1::Token| vec![token.token, expires(token.expiration), token.description];
            let rows: Vec<_> = tokens.into_iter().map(row).collect();
            output::print(output, &["TOKEN", "EXPIRES", "DESCRIPTION"], &rows)?;
        }
        Token::Delete { tokens } => {
            for token in tokens {
                let id = token.split('.').next().unwrap_or_default().to_owned();
                client.token_delete(TokenDeleteRequest { id: id.clone() }).await?;
                println!("token {id} deleted");
            }
        }
    }
    Ok(())
}
