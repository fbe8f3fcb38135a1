//! Per-controller credentials: a service account in kube-system whose token is renewed before it expires.
//!
//! Each controller is thus limited to its own RBAC role. Real clusters and tests both run this way, so a permission
//! that a role lacks fails a test.

use std::time::{Duration, SystemTime};

use apimachinery::tree;
use client::resource::SERVICEACCOUNTS;
use client::{Client, EventRecorder};
use controller::{Error, ignore_not_found};
use daemon::task;
use jiff::Timestamp;
use serde_json::json;
use tokio::sync::Mutex;
use tracing::warn;

use crate::clock;
use crate::context::Context;
use crate::events::Events;

const NAMESPACE: &str = "kube-system";
/// Requested token lifetime, in seconds.
const LIFETIME: i64 = 3600;
/// The longest time for which a step of the clock goes unnoticed.
const CLOCK_CHECK: Duration = Duration::from_secs(30);

/// Makes the controllers start one after another, in the order in which they ask. All at once, their requests and
/// initial lists would crowd out those of a node that is registering.
static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

struct Token {
    text: String,
    renew_in: Duration,
}

/// Gives a controller its own client if `--use-service-account-credentials` is set. Waits for the first token.
pub async fn for_controller(context: Context, account: &'static str) -> Context {
    if !context.use_service_account_credentials || account.is_empty() {
        return context;
    }
    let manager = context.client.clone();
    let token = fetch_with_retry(&manager, account).await;
    let own = match manager.with_token(&token.text) {
        Ok(own) => own,
        Err(error) => {
            // The token is malformed. Fall back to the manager's credentials.
            warn!(account, %error, "invalid service account token");
            return context;
        }
    };
    tokio::spawn(task::lasting(
        &format!("token renewal: {account}"),
        renew(manager, own.clone(), account, token.renew_in),
    ));
    let events = Events::new(EventRecorder::new(own.clone(), account, None));
    Context { client: own, events, ..context }
}

async fn renew(manager: Client, own: Client, account: &'static str, first: Duration) {
    let mut wait = first;
    loop {
        sleep_by_clock(wait).await;
        let token = fetch_with_retry(&manager, account).await;
        if let Err(error) = own.set_token(&token.text) {
            warn!(account, %error, "invalid service account token");
        }
        wait = token.renew_in;
    }
}

/// Like a sleep, but ends early if the clock is stepped out of its period, since tokens are valid by the clock.
async fn sleep_by_clock(wait: Duration) {
    let start = SystemTime::now();
    let stepped = async {
        while start.elapsed().is_ok_and(|elapsed| elapsed < wait) {
            tokio::time::sleep(CLOCK_CHECK).await;
        }
    };
    let _ = tokio::time::timeout(wait, stepped).await;
}

async fn fetch_with_retry(manager: &Client, account: &str) -> Token {
    let mut backoff = daemon::backoff::Backoff::default();
    loop {
        let turn = ONE_AT_A_TIME.lock().await;
        let fetched = fetch(manager, account, Timestamp::now()).await;
        drop(turn);
        match fetched {
            Ok(token) => return token,
            Err(error) => {
                warn!(account, %error, "failed to request token, retrying");
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

async fn create(manager: &Client, account: &str) -> Result<(), Error> {
    let object =
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": account, "namespace": NAMESPACE}});
    match manager.create(SERVICEACCOUNTS, Some(NAMESPACE), &object).await {
        Err(error) if !error.is_already_exists() => Err(error.into()),
        _ => Ok(()),
    }
}

async fn fetch(manager: &Client, account: &str, now: Timestamp) -> Result<Token, Error> {
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
                         "spec": {"expirationSeconds": LIFETIME}});
    let ask = || manager.create_sub(SERVICEACCOUNTS, Some(NAMESPACE), account, "token", &request);
    // The account already exists, except on a cluster's first start.
    let response = match ignore_not_found(ask().await)? {
        Some(response) => response,
        None => {
            create(manager, account).await?;
            ask().await?
        }
    };
    let text = tree::str_at(&response, &["status", "token"]).to_owned();
    if text.is_empty() {
        return Err(Error::Object(format!("TokenRequest returned no token for {account}")));
    }
    let ends = clock::parse(tree::str_at(&response, &["status", "expirationTimestamp"]));
    let lives = ends.map_or(Duration::from_secs(60), |ends| clock::until(now, ends));
    Ok(Token { text, renew_in: lives * 4 / 5 })
}
