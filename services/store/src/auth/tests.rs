use bytes::Bytes;
use store_api::authpb::permission::Type;
use store_api::authpb::{Permission, UserAddOptions};
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::request_op::Request;

use super::*;
use crate::command::Operation;
use crate::permissions;

fn add(name: &str) -> ChangeKind {
    ChangeKind::UserAdd(pb::AuthUserAddRequest { name: name.into(), ..Default::default() })
}

fn give(user: &str, role: &str) -> ChangeKind {
    ChangeKind::UserGrantRole(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

fn take(name: &str, role: &str) -> ChangeKind {
    ChangeKind::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name: name.into(), role: role.into() })
}

fn role(name: &str) -> ChangeKind {
    ChangeKind::RoleAdd(pb::AuthRoleAddRequest { name: name.into() })
}

fn permit(name: &str, kind: Type, key: &str, end: &str) -> ChangeKind {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let range_end = Bytes::copy_from_slice(end.as_bytes());
    let perm = Some(Permission { perm_type: kind.into(), key, range_end });
    ChangeKind::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: name.into(), perm })
}

fn enable() -> ChangeKind {
    ChangeKind::Enable(pb::AuthEnableRequest {})
}

fn delete_user(name: &str) -> ChangeKind {
    ChangeKind::UserDelete(pb::AuthUserDeleteRequest { name: name.into() })
}

fn delete_role(role: &str) -> ChangeKind {
    ChangeKind::RoleDelete(pb::AuthRoleDeleteRequest { role: role.into() })
}

fn auth_store(changes: &[ChangeKind]) -> AuthStore {
    let mut auth_store = AuthStore::default();
    for change in changes {
        auth_store.apply(change).unwrap();
    }
    auth_store
}

/// `ann` may read `a` to `e`, in two pieces, read and write `m`, and write from `x` on.
fn example() -> AuthStore {
    auth_store(&[
        add("root"),
        give("root", "root"),
        add("ann"),
        role("r"),
        role("s"),
        permit("r", Type::Read, "c", "e"),
        permit("s", Type::Read, "a", "c"),
        permit("s", Type::Readwrite, "m", ""),
        permit("r", Type::Write, "x", "\0"),
        give("ann", "s"),
        give("ann", "r"),
        enable(),
    ])
}

fn calling(auth_store: &AuthStore, name: &str) -> Option<Caller> {
    Some(Caller::User(CallingUser { name: name.into(), revision: auth_store.revision() }))
}

#[test]
fn range_permissions_merge_across_roles() {
    let auth_store = example();
    let ann = calling(&auth_store, "ann");
    let reads = [
        ("a", "", true),
        ("a", "e", true),
        ("b", "d", true),
        ("a", "e\0", false),
        ("e", "", false),
        ("a", "\0", false),
        ("m", "", true),
        ("m", "n", false),
        ("x", "", false),
        ("", "", false),
    ];
    for (key, end, allowed) in reads {
        assert_eq!(
            auth_store.check_read(ann.as_ref(), key.as_bytes(), end.as_bytes()).is_ok(),
            allowed,
            "read {key:?} {end:?}"
        );
    }
    let writes =
        [("a", "", false), ("m", "", true), ("x", "", true), ("x", "\0", true), ("y", "z", true), ("w", "y", false)];
    for (key, end, allowed) in writes {
        assert_eq!(
            auth_store.check_write(ann.as_ref(), key.as_bytes(), end.as_bytes()).is_ok(),
            allowed,
            "write {key:?} {end:?}"
        );
    }
}

#[test]
fn authorization_depends_on_caller() {
    let auth_store = example();
    let ask = |caller: Option<Caller>| {
        let caller = caller.as_ref();
        [auth_store.check_read(caller, b"a", b""), auth_store.check_admin(caller), auth_store.check_user(caller)]
    };
    let denied = Err(Rejection::PermissionDenied);
    let empty = Err(Rejection::UserEmpty);
    let old = Err(Rejection::AuthOldRevision);
    let earlier = CallingUser { name: "root".into(), revision: auth_store.revision() - 1 };
    let cases = [
        (calling(&auth_store, "root"), [Ok(()), Ok(()), Ok(())]),
        (calling(&auth_store, "ann"), [Ok(()), denied, Ok(())]),
        (calling(&auth_store, "nobody"), [denied, denied, denied]),
        (Some(Caller::User(earlier)), [old, old, old]),
        (Some(Caller::Store(true)), [Ok(()), Ok(()), Ok(())]),
        (None, [empty, empty, empty]),
    ];
    for (caller, expected) in cases {
        assert_eq!(ask(caller.clone()), expected, "{caller:?}");
    }
    let ann = calling(&auth_store, "ann");
    assert_eq!(auth_store.check_admin_or_self(ann.as_ref(), "ann"), Ok(()));
    assert_eq!(auth_store.check_admin_or_self(ann.as_ref(), "root"), denied);
    assert_eq!(auth_store.check_admin_or_role(ann.as_ref(), "r"), Ok(()));
    assert_eq!(auth_store.check_admin_or_role(ann.as_ref(), "root"), denied);
    assert_eq!(AuthStore::default().check_admin(None), Ok(()), "everything is allowed while auth is disabled");
}

#[test]
fn auth_change_errors_match_etcd() {
    let revoke = |role: &str, key: &'static str| {
        let role = role.into();
        let key = Bytes::from_static(key.as_bytes());
        ChangeKind::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest { role, key, range_end: Bytes::new() })
    };
    let login = |name: &str, revision| ChangeKind::Login(Login { name: name.into(), token: "t".into(), revision });
    let now = example().revision();
    let cases = [
        (add(""), Rejection::UserEmpty),
        (add("ann"), Rejection::UserAlreadyExist),
        (role(""), Rejection::RoleEmpty),
        (role("r"), Rejection::RoleAlreadyExist),
        (give("ann", "none"), Rejection::RoleNotFound),
        (give("none", "r"), Rejection::UserNotFound),
        (take("ann", "root"), Rejection::RoleNotGranted),
        (take("root", "root"), Rejection::InvalidAuthMgmt),
        (delete_user("root"), Rejection::InvalidAuthMgmt),
        (delete_user("none"), Rejection::UserNotFound),
        (delete_role("root"), Rejection::InvalidAuthMgmt),
        (delete_role("none"), Rejection::RoleNotFound),
        (permit("r", Type::Read, "b", "a"), Rejection::InvalidAuthMgmt),
        (permit("r", Type::Read, "", ""), Rejection::InvalidAuthMgmt),
        (permit("none", Type::Read, "a", ""), Rejection::RoleNotFound),
        (revoke("r", "none"), Rejection::PermissionNotGranted),
        (login("none", now), Rejection::AuthFailed),
        (login("ann", now - 1), Rejection::AuthOldRevision),
    ];
    for (change, expected) in cases {
        let mut auth_store = example();
        assert_eq!(auth_store.apply(&change), Err(expected), "{change:?}");
        assert_eq!(auth_store, example(), "{change:?} left something behind");
    }
    assert_eq!(AuthStore::default().apply(&enable()), Err(Rejection::RootUserNotExist));
    assert_eq!(auth_store(&[add("root")]).apply(&enable()), Err(Rejection::RootRoleNotExist));
    assert_eq!(auth_store(&[add("root")]).apply(&login("root", 2)), Err(Rejection::AuthNotEnabled));
}

#[test]
fn auth_revision_tracks_visible_changes() {
    let mut auth_store = example();
    let before = auth_store.revision();
    assert_eq!(auth_store.apply(&give("ann", "r")), Ok(Vec::new()), "the user already has the role");
    assert_eq!(auth_store.apply(&enable()), Ok(Vec::new()));
    assert_eq!(auth_store.revision(), before);
    assert_eq!(auth_store.apply(&delete_role("s")), Ok(vec!["ann".to_owned()]), "the user's token is invalidated");
    assert_eq!(auth_store.revision(), before + 1);
    assert_eq!(auth_store.user("ann").unwrap().roles, ["r"]);
    assert_eq!(auth_store.apply(&permit("r", Type::Readwrite, "c", "e")), Ok(Vec::new()));
    assert_eq!(auth_store.role("r").unwrap().permissions.len(), 2, "the kind of one of them changed");
    assert_eq!(AuthStore::default().revision(), 1);
}

#[test]
fn every_operation_is_authorized() {
    let auth_store = example();
    let ann = calling(&auth_store, "ann");
    let put =
        |key: &'static str, lease, prev_kv| pb::PutRequest { key: key.into(), lease, prev_kv, ..Default::default() };
    let nested = |request: Request| {
        let op = |request| pb::RequestOp { request: Some(request) };
        let inner = pb::TxnRequest { success: vec![op(request)], ..Default::default() };
        Operation::Txn(pb::TxnRequest { failure: vec![op(Request::RequestTxn(inner))], ..Default::default() })
    };
    let compare = |key: &'static str| {
        let compare = vec![pb::Compare { key: key.into(), ..Default::default() }];
        Operation::Txn(pb::TxnRequest { compare, ..Default::default() })
    };
    let delete = |key: &'static str, prev_kv| {
        Operation::DeleteRange(pb::DeleteRangeRequest { key: key.into(), prev_kv, ..Default::default() })
    };
    let read = |key: &'static str| Request::RequestRange(pb::RangeRequest { key: key.into(), ..Default::default() });
    let cases = [
        (Operation::Put(put("m", 0, true)), true),
        (Operation::Put(put("x", 0, false)), true),
        (Operation::Put(put("x", 0, true)), false),
        (Operation::Put(put("x", 1, false)), true),
        (Operation::Put(put("x", 2, false)), false),
        (delete("x", false), true),
        (delete("x", true), false),
        (compare("a"), true),
        (compare("x"), false),
        (nested(read("a")), true),
        (nested(read("x")), false),
        (nested(Request::RequestPut(put("x", 2, false))), false),
        (Operation::LeaseRevoke(pb::LeaseRevokeRequest { id: 1 }), true),
        (Operation::LeaseRevoke(pb::LeaseRevokeRequest { id: 2 }), false),
        (Operation::LeaseGrant(pb::LeaseGrantRequest::default()), true),
        (Operation::Auth(Change { change: Some(add("bob")) }), false),
    ];
    // A key that hangs on the first lease may be changed by her, one on the second may not.
    let keys_on = |lease| if lease == 1 { vec![Bytes::from("y")] } else { vec![Bytes::from("b")] };
    for (change, allowed) in cases {
        assert_eq!(permissions::check(&auth_store, ann.as_ref(), &change, keys_on).is_ok(), allowed, "{change:?}");
        assert_eq!(permissions::check(&auth_store, None, &change, keys_on), Err(Rejection::UserEmpty), "{change:?}");
        assert_eq!(
            permissions::check(&auth_store, calling(&auth_store, "root").as_ref(), &change, keys_on),
            Ok(()),
            "{change:?}"
        );
    }
}

#[test]
fn auth_changes_invalidate_tokens() {
    let auth = Auth::new(example());
    let with = |token: &str| Credentials { token: Some(token.into()), ..Default::default() };
    let login = |name: &str, token: &str| {
        let revision = auth.store().revision();
        auth.apply(&ChangeKind::Login(Login { name: name.into(), token: token.into(), revision }))
    };
    login("ann", "1").unwrap();
    login("root", "2").unwrap();
    assert_eq!(auth.caller(&with("1")), Ok(calling(&auth.store(), "ann")));
    assert_eq!(auth.caller(&with("3")), Err(Rejection::InvalidAuthToken));
    assert_eq!(auth.caller(&Credentials::default()), Ok(None));
    let certificate = Credentials { common_name: Some("ann".into()), ..Default::default() };
    assert_eq!(auth.caller(&certificate), Ok(calling(&auth.store(), "ann")));
    auth.apply(&delete_user("ann")).unwrap();
    assert_eq!(auth.caller(&with("1")), Err(Rejection::InvalidAuthToken));
    assert_eq!(auth.caller(&with("2")), Ok(calling(&auth.store(), "root")));
    let options = Some(UserAddOptions { no_password: true });
    let certified = pb::AuthUserAddRequest { name: "c".into(), options, ..Default::default() };
    auth.apply(&ChangeKind::UserAdd(certified)).unwrap();
    assert_eq!(login("c", "4"), Err(Rejection::AuthFailed));
    auth.apply(&ChangeKind::Disable(pb::AuthDisableRequest {})).unwrap();
    assert_eq!(auth.caller(&with("2")), Ok(None), "there is no caller while auth is disabled");
}
