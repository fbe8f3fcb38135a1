//! The Auth service, and the authentication of requests.

use std::pin::Pin;
use std::sync::Arc;

use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::auth_server;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::mismatch;
use crate::auth::{self, AuthStore, Caller, Change, ChangeKind, Credentials, Login};
use crate::command::{Operation, Outcome};
use crate::error::{Error, Rejection};
use crate::member::Member;

/// Metadata keys with the token.
const TOKEN_FIELDS: [&str; 2] = ["token", "authorization"];
/// Maximum number of concurrent password hashes: each occupies a core for a tenth of a second.
const HASHING: usize = 2;
/// Maximum number of attempts to authenticate while users are being changed.
const LOGINS: usize = 5;
const TOKEN_LETTERS: usize = 16;

/// Request extension with the common name of the client certificate.
#[derive(Clone)]
pub struct CommonName(pub Arc<str>);

/// Request extension that marks requests from other members.
#[derive(Clone)]
pub struct FromMember;

/// Collects the credentials of a request.
pub fn credentials<T>(request: &Request<T>) -> Credentials {
    let text = |name| request.metadata().get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
    Credentials {
        token: TOKEN_FIELDS.into_iter().find_map(text),
        common_name: request.extensions().get::<CommonName>().map(|name| name.0.to_string()),
        member: request.extensions().get::<FromMember>().is_some(),
    }
}

/// Identifies the caller of a request; `None` if authentication is disabled or the request has no credentials.
///
/// # Errors
/// The token is invalid.
pub async fn caller<T>(member: &Member, request: &Request<T>) -> Result<Option<Caller>, Status> {
    let auth = &member.state.auth;
    if !auth.enabled() {
        return Ok(None);
    }
    let credentials = credentials(request);
    if let Ok(caller) = auth.caller(&credentials) {
        return Ok(caller);
    }
    // Another member may have issued the token a moment ago.
    member.consensus.read_barrier().await?;
    Ok(auth.caller(&credentials).map_err(Error::from)?)
}

/// Checks the caller of a request against the auth store.
///
/// # Errors
/// The permission is missing, or the caller is unknown.
pub async fn check<T>(
    member: &Member,
    request: &Request<T>,
    allowed: impl FnOnce(&AuthStore, Option<&Caller>) -> Result<(), Rejection>,
) -> Result<(), Status> {
    let caller = caller(member, request).await?;
    Ok(allowed(&member.state.auth.store(), caller.as_ref()).map_err(Error::from)?)
}

pub struct Auth {
    member: Arc<Member>,
    hashing: Arc<Semaphore>,
}

impl Auth {
    pub fn new(member: Arc<Member>) -> Self {
        Auth { member, hashing: Arc::new(Semaphore::new(HASHING)) }
    }

    /// Proposes a change. Its response always consists of a header.
    async fn change(&self, caller: Option<Caller>, change: ChangeKind) -> Result<Option<pb::ResponseHeader>, Status> {
        let operation = Operation::Auth(Change { change: Some(change) });
        match self.member.propose(operation, caller).await? {
            Outcome::Auth(done) => Ok(self.member.complete_header(done.header)),
            _ => Err(mismatch()),
        }
    }

    /// Reads from the auth store after a permission check.
    async fn read_authorized<T, R>(
        &self,
        request: &Request<T>,
        allowed: impl FnOnce(&AuthStore, Option<&Caller>) -> Result<(), Rejection>,
        read: impl FnOnce(&AuthStore) -> Result<R, Rejection>,
    ) -> Result<R, Status> {
        self.member.consensus.read_barrier().await?;
        check(&self.member, request, allowed).await?;
        Ok(read(&self.member.state.auth.store()).map_err(Error::from)?)
    }

    /// Runs a password operation on a blocking thread, within the limit of concurrent ones.
    async fn hashing<R: Send + 'static>(&self, work: impl FnOnce() -> R + Send + 'static) -> Result<R, Status> {
        let permit = self.hashing.clone().acquire_owned().await.map_err(|e| Status::internal(e.to_string()))?;
        let done = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        done.await.map_err(|e| Status::internal(e.to_string()))
    }

    /// Hashes a new password. Hashes from clients are rejected, since the format differs from etcd's.
    async fn hashed(&self, password: String, hashed: &str) -> Result<String, Status> {
        if !hashed.is_empty() {
            return Err(Error::from(Rejection::HashedPassword).into());
        }
        self.hashing(move || auth::hash(&password)).await
    }

    async fn verified(&self, name: &str, password: &str) -> Result<u64, Status> {
        let (kept, revision) = {
            let auth_store = self.member.state.auth.store();
            if !auth_store.enabled {
                return Err(Error::from(Rejection::AuthNotEnabled).into());
            }
            let user = auth_store.user(name).ok_or(Error::from(Rejection::AuthFailed))?;
            if user.no_password {
                return Err(Error::from(Rejection::NoPasswordUser).into());
            }
            (user.password.clone(), auth_store.revision())
        };
        let password = password.to_owned();
        match self.hashing(move || auth::verify(&kept, &password)).await? {
            true => Ok(revision),
            false => Err(Error::from(Rejection::AuthFailed).into()),
        }
    }
}

/// Generates a random token.
fn new_token() -> String {
    hex::encode(rand::random::<[u8; TOKEN_LETTERS]>())
}

type Answer<'a, T> = Pin<Box<dyn Future<Output = Result<Response<T>, Status>> + Send + 'a>>;

/// Implements calls that change the auth store and return a header: call, request, response, change. The signatures are
/// those that `async_trait` generates, since it does not expand macros.
macro_rules! changes {
    ($($call:ident: $request:ident => $response:ident, $change:ident;)*) => {$(
        fn $call<'s, 'a>(&'s self, request: Request<pb::$request>) -> Answer<'a, pb::$response>
        where
            's: 'a,
            Self: 'a,
        {
            Box::pin(async move {
                let caller = caller(&self.member, &request).await?;
                let header = self.change(caller, ChangeKind::$change(request.into_inner())).await?;
                Ok(Response::new(pb::$response { header }))
            })
        }
    )*};
}

#[tonic::async_trait]
impl auth_server::Auth for Auth {
    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Result<Response<pb::AuthenticateResponse>, Status> {
        let request = request.into_inner();
        self.member.consensus.read_barrier().await?;
        for _ in 0..LOGINS {
            let revision = self.verified(&request.name, &request.password).await?;
            let token = new_token();
            let login = Login { name: request.name.clone(), token: token.clone(), revision };
            match self.change(None, ChangeKind::Login(login)).await {
                Ok(header) => return Ok(Response::new(pb::AuthenticateResponse { header, token })),
                Err(status) if status.message() == Rejection::AuthOldRevision.text() => {}
                Err(status) => return Err(status),
            }
        }
        Err(Error::from(Rejection::AuthOldRevision).into())
    }

    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> Result<Response<pb::AuthStatusResponse>, Status> {
        let status = |auth_store: &AuthStore| Ok((auth_store.enabled, auth_store.revision()));
        let (enabled, auth_revision) = self.read_authorized(&request, AuthStore::check_admin, status).await?;
        Ok(Response::new(pb::AuthStatusResponse { header: self.member.complete_header(None), enabled, auth_revision }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> Result<Response<pb::AuthUserGetResponse>, Status> {
        let name = request.get_ref().name.clone();
        let roles = |auth_store: &AuthStore| {
            auth_store.user(&name).map(|user| user.roles.clone()).ok_or(Rejection::UserNotFound)
        };
        let roles = self
            .read_authorized(&request, |auth_store, caller| auth_store.check_admin_or_self(caller, &name), roles)
            .await?;
        Ok(Response::new(pb::AuthUserGetResponse { header: self.member.complete_header(None), roles }))
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> Result<Response<pb::AuthUserListResponse>, Status> {
        let names = |auth_store: &AuthStore| Ok(auth_store.users.iter().map(|user| user.name.clone()).collect());
        let users = self.read_authorized(&request, AuthStore::check_admin, names).await?;
        Ok(Response::new(pb::AuthUserListResponse { header: self.member.complete_header(None), users }))
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> Result<Response<pb::AuthUserAddResponse>, Status> {
        let caller = caller(&self.member, &request).await?;
        let mut request = request.into_inner();
        let password = std::mem::take(&mut request.password);
        if !request.options.is_some_and(|options| options.no_password) {
            request.hashed_password = self.hashed(password, &request.hashed_password).await?;
        }
        let header = self.change(caller, ChangeKind::UserAdd(request)).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Result<Response<pb::AuthUserChangePasswordResponse>, Status> {
        let caller = caller(&self.member, &request).await?;
        let mut request = request.into_inner();
        let password = std::mem::take(&mut request.password);
        request.hashed_password = self.hashed(password, &request.hashed_password).await?;
        let header = self.change(caller, ChangeKind::UserChangePassword(request)).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> Result<Response<pb::AuthRoleGetResponse>, Status> {
        let name = request.get_ref().role.clone();
        let permissions = |auth_store: &AuthStore| {
            auth_store.role(&name).map(|r| r.permissions.clone()).ok_or(Rejection::RoleNotFound)
        };
        let perm = self
            .read_authorized(&request, |auth_store, caller| auth_store.check_admin_or_role(caller, &name), permissions)
            .await?;
        Ok(Response::new(pb::AuthRoleGetResponse { header: self.member.complete_header(None), perm }))
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> Result<Response<pb::AuthRoleListResponse>, Status> {
        let names = |auth_store: &AuthStore| Ok(auth_store.roles.iter().map(|role| role.name.clone()).collect());
        let roles = self.read_authorized(&request, AuthStore::check_admin, names).await?;
        Ok(Response::new(pb::AuthRoleListResponse { header: self.member.complete_header(None), roles }))
    }

    changes! {
        auth_enable: AuthEnableRequest => AuthEnableResponse, Enable;
        auth_disable: AuthDisableRequest => AuthDisableResponse, Disable;
        user_delete: AuthUserDeleteRequest => AuthUserDeleteResponse, UserDelete;
        user_grant_role: AuthUserGrantRoleRequest => AuthUserGrantRoleResponse, UserGrantRole;
        user_revoke_role: AuthUserRevokeRoleRequest => AuthUserRevokeRoleResponse, UserRevokeRole;
        role_add: AuthRoleAddRequest => AuthRoleAddResponse, RoleAdd;
        role_delete: AuthRoleDeleteRequest => AuthRoleDeleteResponse, RoleDelete;
        role_grant_permission: AuthRoleGrantPermissionRequest => AuthRoleGrantPermissionResponse, RoleGrantPermission;
        role_revoke_permission: AuthRoleRevokePermissionRequest => AuthRoleRevokePermissionResponse, RoleRevokePermission;
    }
}
