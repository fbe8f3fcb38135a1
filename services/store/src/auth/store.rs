//! The auth store: users, roles and their permissions, with the changes and checks of etcd's `authStore`. Pure.

use bytes::Bytes;
use prost::Message;
use store_api::authpb::Permission;
use store_api::authpb::permission::Type;
use store_api::etcdserverpb as pb;

use super::Caller;
use crate::error::Rejection;

/// Name of the user and of the role with all permissions.
const ROOT: &str = "root";

/// The auth store, as saved under [`crate::schema::state::AUTH`]. Lists are sorted by name.
#[derive(Clone, PartialEq, Message)]
pub struct AuthStore {
    /// Set if authentication is enabled.
    #[prost(bool, tag = "1")]
    pub enabled: bool,
    /// Number of changes since the store was created.
    #[prost(uint64, tag = "2")]
    changes: u64,
    #[prost(message, repeated, tag = "3")]
    pub users: Vec<User>,
    #[prost(message, repeated, tag = "4")]
    pub roles: Vec<Role>,
}

#[derive(Clone, PartialEq, Message)]
pub struct User {
    #[prost(string, tag = "1")]
    pub name: String,
    /// Hash of the password, from [`super::hash`].
    #[prost(string, tag = "2")]
    pub password: String,
    /// Set if the user can only authenticate by certificate.
    #[prost(bool, tag = "3")]
    pub no_password: bool,
    /// Names of the roles, sorted.
    #[prost(string, repeated, tag = "4")]
    pub roles: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Role {
    #[prost(string, tag = "1")]
    pub name: String,
    /// Permissions, sorted by range.
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<Permission>,
}

/// An authentication with a verified password. It is applied on every member, so that all know the token.
#[derive(Clone, PartialEq, Message)]
pub struct Login {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub token: String,
    /// Revision of the auth store at which the password was verified.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
}

/// A change of the auth store.
#[derive(Clone, PartialEq, Message)]
pub struct Change {
    #[prost(oneof = "ChangeKind", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    pub change: Option<ChangeKind>,
}

/// A request of the Auth service. Passwords are hashed already.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum ChangeKind {
    #[prost(message, tag = "1")]
    Enable(pb::AuthEnableRequest),
    #[prost(message, tag = "2")]
    Disable(pb::AuthDisableRequest),
    #[prost(message, tag = "3")]
    UserAdd(pb::AuthUserAddRequest),
    #[prost(message, tag = "4")]
    UserDelete(pb::AuthUserDeleteRequest),
    #[prost(message, tag = "5")]
    UserChangePassword(pb::AuthUserChangePasswordRequest),
    #[prost(message, tag = "6")]
    UserGrantRole(pb::AuthUserGrantRoleRequest),
    #[prost(message, tag = "7")]
    UserRevokeRole(pb::AuthUserRevokeRoleRequest),
    #[prost(message, tag = "8")]
    RoleAdd(pb::AuthRoleAddRequest),
    #[prost(message, tag = "9")]
    RoleDelete(pb::AuthRoleDeleteRequest),
    #[prost(message, tag = "10")]
    RoleGrantPermission(pb::AuthRoleGrantPermissionRequest),
    #[prost(message, tag = "11")]
    RoleRevokePermission(pb::AuthRoleRevokePermissionRequest),
    #[prost(message, tag = "12")]
    Login(Login),
}

/// A key range as start and exclusive end; without an end it is unbounded.
type Span<'a> = (&'a [u8], Option<Bytes>);

/// Converts key and range end of the API: an empty end means a single key, a zero byte an unbounded range.
fn span<'a>(key: &'a [u8], end: &[u8]) -> Span<'a> {
    match end {
        [] => (key, Some([key, &[0]].concat().into())),
        [0] => (key, None),
        _ => (key, Some(Bytes::copy_from_slice(end))),
    }
}

/// Tells whether the union of several ranges covers another one.
fn is_covered(mut by: Vec<Span<'_>>, (start, end): &Span<'_>) -> bool {
    by.sort_unstable();
    let mut reached = Bytes::copy_from_slice(start);
    for (from, to) in by {
        if from > reached.as_ref() {
            return false;
        }
        match to {
            None => return true,
            Some(to) if to > reached => reached = to,
            Some(_) => {}
        }
        if end.as_ref().is_some_and(|end| reached >= end) {
            return true;
        }
    }
    false
}

impl AuthStore {
    /// Returns the auth revision, which is 1 before the first change as in etcd.
    pub fn revision(&self) -> u64 {
        self.changes + 1
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.iter().find(|user| user.name == name)
    }

    pub fn role(&self, name: &str) -> Option<&Role> {
        self.roles.iter().find(|role| role.name == name)
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, Rejection> {
        self.users.iter_mut().find(|user| user.name == name).ok_or(Rejection::UserNotFound)
    }

    fn role_mut(&mut self, name: &str) -> Result<&mut Role, Rejection> {
        self.roles.iter_mut().find(|role| role.name == name).ok_or(Rejection::RoleNotFound)
    }

    /// Applies a change and returns the users whose tokens become invalid.
    ///
    /// # Errors
    /// The change is rejected and nothing has changed.
    pub fn apply(&mut self, change: &ChangeKind) -> Result<Vec<String>, Rejection> {
        match change {
            ChangeKind::Enable(_) => self.enable().map(|()| Vec::new()),
            // No-ops do not increase the revision, so callers stay authenticated.
            ChangeKind::Disable(_) if !self.enabled => Ok(Vec::new()),
            ChangeKind::Login(login) => self.check_login(login).map(|()| Vec::new()),
            ChangeKind::UserGrantRole(r) if self.user(&r.user).is_some_and(|u| u.roles.contains(&r.role)) => {
                Ok(Vec::new())
            }
            change => {
                let signed_out = self.edit(change)?;
                self.changes += 1;
                Ok(signed_out)
            }
        }
    }

    fn edit(&mut self, change: &ChangeKind) -> Result<Vec<String>, Rejection> {
        let mut signed_out = Vec::new();
        match change {
            ChangeKind::Disable(_) => self.enabled = false,
            ChangeKind::UserAdd(r) => self.add_user(r)?,
            ChangeKind::UserDelete(r) => {
                self.protect_root(r.name == ROOT)?;
                self.user_mut(&r.name)?;
                self.users.retain(|user| user.name != r.name);
                signed_out.push(r.name.clone());
            }
            ChangeKind::UserChangePassword(r) => {
                self.user_mut(&r.name)?.password.clone_from(&r.hashed_password);
                signed_out.push(r.name.clone());
            }
            ChangeKind::UserGrantRole(r) => {
                let known = r.role == ROOT || self.role(&r.role).is_some();
                let user = self.user_mut(&r.user)?;
                if !known {
                    return Err(Rejection::RoleNotFound);
                }
                user.roles.push(r.role.clone());
                user.roles.sort_unstable();
            }
            ChangeKind::UserRevokeRole(r) => {
                self.protect_root(r.name == ROOT && r.role == ROOT)?;
                let roles = &mut self.user_mut(&r.name)?.roles;
                let place = roles.iter().position(|role| *role == r.role).ok_or(Rejection::RoleNotGranted)?;
                roles.remove(place);
            }
            ChangeKind::RoleAdd(r) => self.add_role(&r.name)?,
            ChangeKind::RoleDelete(r) => {
                self.protect_root(r.role == ROOT)?;
                self.role_mut(&r.role)?;
                self.roles.retain(|role| role.name != r.role);
                for user in self.users.iter_mut().filter(|user| user.roles.contains(&r.role)) {
                    user.roles.retain(|role| *role != r.role);
                    signed_out.push(user.name.clone());
                }
            }
            ChangeKind::RoleGrantPermission(r) => self.grant(r)?,
            ChangeKind::RoleRevokePermission(r) => {
                let permissions = &mut self.role_mut(&r.role)?.permissions;
                let same = |p: &Permission| p.key == r.key && p.range_end == r.range_end;
                let place = permissions.iter().position(same).ok_or(Rejection::PermissionNotGranted)?;
                permissions.remove(place);
            }
            ChangeKind::Enable(_) | ChangeKind::Login(_) => {}
        }
        Ok(signed_out)
    }

    /// Protects the root user and role while authentication is enabled.
    fn protect_root(&self, root: bool) -> Result<(), Rejection> {
        if self.enabled && root { Err(Rejection::InvalidAuthMgmt) } else { Ok(()) }
    }

    fn enable(&mut self) -> Result<(), Rejection> {
        if self.enabled {
            return Ok(());
        }
        let root = self.user(ROOT).ok_or(Rejection::RootUserNotExist)?;
        if !root.roles.iter().any(|role| role == ROOT) {
            return Err(Rejection::RootRoleNotExist);
        }
        self.enabled = true;
        Ok(())
    }

    fn check_login(&self, login: &Login) -> Result<(), Rejection> {
        if !self.enabled {
            return Err(Rejection::AuthNotEnabled);
        }
        if self.user(&login.name).is_none_or(|user| user.no_password) {
            return Err(Rejection::AuthFailed);
        }
        if login.revision == self.revision() { Ok(()) } else { Err(Rejection::AuthOldRevision) }
    }

    fn add_user(&mut self, request: &pb::AuthUserAddRequest) -> Result<(), Rejection> {
        if request.name.is_empty() {
            return Err(Rejection::UserEmpty);
        }
        let Err(place) = self.users.binary_search_by(|user| user.name.cmp(&request.name)) else {
            return Err(Rejection::UserAlreadyExist);
        };
        let no_password = request.options.is_some_and(|options| options.no_password);
        let user = User {
            name: request.name.clone(),
            password: request.hashed_password.clone(),
            no_password,
            roles: Vec::new(),
        };
        self.users.insert(place, user);
        Ok(())
    }

    fn add_role(&mut self, name: &str) -> Result<(), Rejection> {
        if name.is_empty() {
            return Err(Rejection::RoleEmpty);
        }
        let Err(place) = self.roles.binary_search_by(|role| role.name.as_str().cmp(name)) else {
            return Err(Rejection::RoleAlreadyExist);
        };
        self.roles.insert(place, Role { name: name.to_owned(), permissions: Vec::new() });
        Ok(())
    }

    fn grant(&mut self, request: &pb::AuthRoleGrantPermissionRequest) -> Result<(), Rejection> {
        let permission = request.perm.as_ref().ok_or(Rejection::PermissionNotGiven)?;
        let order = |p: &Permission| (p.key.clone(), p.range_end.clone());
        let permissions = &mut self.role_mut(&request.name)?.permissions;
        let (start, end) = span(&permission.key, &permission.range_end);
        if start.is_empty() || end.is_some_and(|end| end <= start) {
            return Err(Rejection::InvalidAuthMgmt);
        }
        match permissions.binary_search_by_key(&order(permission), order) {
            Ok(place) => permissions[place].perm_type = permission.perm_type,
            Err(place) => permissions.insert(place, permission.clone()),
        }
        Ok(())
    }

    /// Returns the user whose permissions must be checked; `None` if everything is allowed.
    fn restricted_user(&self, caller: Option<&Caller>) -> Result<Option<&User>, Rejection> {
        let caller = match caller {
            _ if !self.enabled => return Ok(None),
            Some(Caller::Store(_)) => return Ok(None),
            Some(Caller::User(user)) => user,
            None => return Err(Rejection::UserEmpty),
        };
        if caller.revision < self.revision() {
            return Err(Rejection::AuthOldRevision);
        }
        let user = self.user(&caller.name).ok_or(Rejection::PermissionDenied)?;
        Ok(Some(user).filter(|user| !user.roles.iter().any(|role| role == ROOT)))
    }

    /// Checks that the caller is an administrator.
    ///
    /// # Errors
    /// The caller is not an administrator, or unknown.
    pub fn check_admin(&self, caller: Option<&Caller>) -> Result<(), Rejection> {
        self.restricted_user(caller)?.map_or(Ok(()), |_| Err(Rejection::PermissionDenied))
    }

    /// Checks that the caller is a known user.
    ///
    /// # Errors
    /// The caller is unknown.
    pub fn check_user(&self, caller: Option<&Caller>) -> Result<(), Rejection> {
        self.restricted_user(caller).map(|_| ())
    }

    /// Checks that the caller is this user or an administrator.
    ///
    /// # Errors
    /// The caller is another user, or unknown.
    pub fn check_admin_or_self(&self, caller: Option<&Caller>, name: &str) -> Result<(), Rejection> {
        let themselves = self.restricted_user(caller)?.is_none_or(|user| user.name == name);
        if themselves { Ok(()) } else { Err(Rejection::PermissionDenied) }
    }

    /// Checks that the caller has this role or is an administrator.
    ///
    /// # Errors
    /// The caller is another user, or unknown.
    pub fn check_admin_or_role(&self, caller: Option<&Caller>, role: &str) -> Result<(), Rejection> {
        let has = self.restricted_user(caller)?.is_none_or(|user| user.roles.iter().any(|own| own == role));
        if has { Ok(()) } else { Err(Rejection::PermissionDenied) }
    }

    /// Checks that the caller may read all keys of a range.
    ///
    /// # Errors
    /// The permission is missing, or the caller is unknown.
    pub fn check_read(&self, caller: Option<&Caller>, key: &[u8], end: &[u8]) -> Result<(), Rejection> {
        self.allow(caller, Type::Read, key, end)
    }

    /// Checks that the caller may write all keys of a range.
    ///
    /// # Errors
    /// The permission is missing, or the caller is unknown.
    pub fn check_write(&self, caller: Option<&Caller>, key: &[u8], end: &[u8]) -> Result<(), Rejection> {
        self.allow(caller, Type::Write, key, end)
    }

    fn allow(&self, caller: Option<&Caller>, kind: Type, key: &[u8], end: &[u8]) -> Result<(), Rejection> {
        let Some(user) = self.restricted_user(caller)? else { return Ok(()) };
        let roles = user.roles.iter().filter_map(|name| self.role(name));
        let of_kind = |p: &&Permission| [kind, Type::Readwrite].contains(&p.perm_type());
        let permissions = roles.flat_map(|role| &role.permissions).filter(of_kind);
        let allowed = is_covered(permissions.map(|p| span(&p.key, &p.range_end)).collect(), &span(key, end));
        if allowed { Ok(()) } else { Err(Rejection::PermissionDenied) }
    }
}
