//! Subresources with handlers of their own.

pub mod binding;
mod connect;
pub mod eviction;
pub mod finalize;
pub mod proxy;
pub mod scale;
mod token;

use super::{Target, decode, encode, update};
use crate::context::Call;
use crate::transport::body::{Request, Response};
use api_resources::errors::ApiError;
use api_resources::resource::{Subresource, Verb};

/// Routes a request to the handler of its subresource.
pub async fn dispatch(
    call: Call,
    target: Target,
    sub: &Subresource,
    verb: Verb,
    request: Request,
) -> Result<Response, ApiError> {
    match (sub.name, verb) {
        ("scale", Verb::Get) => scale::get(&call, &target).await,
        ("scale", Verb::Update) => scale::put(&call, &target, request).await,
        ("scale", Verb::Patch) => scale::patch(&call, &target, request).await,
        ("binding", Verb::Create) => binding::create(&call, &target, request).await,
        ("eviction", Verb::Create) => eviction::create(&call, &target, sub, request).await,
        ("finalize", Verb::Update) => finalize::put(&call, &target, request).await,
        ("token", Verb::Create) => token(&call, &target, sub, request).await,
        ("log", Verb::Get) => connect::log(&call, &target, request).await,
        ("exec" | "attach" | "portforward", Verb::Get | Verb::Create) => {
            connect::stream(&call, &target, sub.name, request).await
        }
        _ => Err(ApiError::method_not_allowed(target.res.group(), target.res.plural())),
    }
}

async fn token(call: &Call, target: &Target, sub: &Subresource, request: Request) -> Result<Response, ApiError> {
    let mut decoded = decode::subresource_object(call, request, &target.res, sub).await?;
    update::ensure_namespace(&mut decoded.object, target)?;
    let response =
        token::token_request(&call.context(call.dry_run()?), &target.namespace, &target.name, decoded.object).await?;
    encode::value(call, 201, &response)
}
