//! The RPCs TokenCreate, TokenList and TokenDelete, which manage the bootstrap tokens with which workers join.

use std::time::Duration;

use machine_api::v1::*;
use tonic::Status;

use super::{Running, api_client, api_status};
use crate::identity::tokens;
use crate::machine::Machine;

pub(super) async fn create(
    machine: &Machine,
    running: &Running,
    request: &TokenCreateRequest,
) -> Result<TokenCreateResponse, Status> {
    let token = pki::bootstrap_token();
    // A lifetime of 0 means that the token never expires.
    let ttl = (request.ttl_seconds > 0).then(|| Duration::from_secs(request.ttl_seconds));
    let made = tokens::create(&api_client(machine, running)?, &token, ttl, &request.description).await;
    made.map_err(api_status)?;
    Ok(TokenCreateResponse { token })
}

pub(super) async fn list(machine: &Machine, running: &Running) -> Result<TokenListResponse, Status> {
    let tokens = tokens::list(&api_client(machine, running)?).await.map_err(api_status)?;
    Ok(TokenListResponse { tokens })
}

pub(super) async fn delete(machine: &Machine, running: &Running, id: &str) -> Result<TokenDeleteResponse, Status> {
    // The ID becomes part of a Secret's name in a URL path, so it must be validated.
    if id.is_empty() || !id.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit()) {
        return Err(Status::invalid_argument(format!("{id:?} is not a valid token ID")));
    }
    match tokens::delete(&api_client(machine, running)?, id).await {
        Ok(()) => Ok(TokenDeleteResponse {}),
        Err(error) if error.is_not_found() => Err(Status::not_found(format!("token {id} not found"))),
        Err(error) => Err(api_status(error)),
    }
}
