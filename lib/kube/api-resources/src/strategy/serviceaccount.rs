//! ServiceAccounts.

use serde_json::{Value, json};

use super::hooks::Strategy;
use super::tree::each;

pub static SERVICE_ACCOUNT: Strategy = Strategy { defaults: secrets_by_name, ..Strategy::BASE };

/// Reduces secret references to their names, since they are always in the account's namespace.
fn secrets_by_name(account: &mut Value) {
    each(account, "secrets", |secret| {
        *secret = match secret.get("name") {
            Some(name) => json!({"name": name}),
            None => json!({}),
        };
    });
}
