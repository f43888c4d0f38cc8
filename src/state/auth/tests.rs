//! Scripts of commands with their expected responses.

use std::sync::Arc;

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::pb::authpb::permission::Type;
use pontoon_proto::pb::authpb::{Permission, PublicKey, UserAddOptions};
use pontoon_proto::pb::etcdserverpb::*;
use pontoon_proto::pb::pontoon::command::auth_change::Change;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::reply::Response;
use pontoon_proto::pb::pontoon::command::{AuthChange, Authenticate, Command, Header, KeyLogin, UserKey};

use super::Principal;
use crate::state::{EntryPosition, Options, State};
use crate::storage::MemoryEngine;

struct Script {
    state: State,
    index: u64,
}

impl Script {
    fn new() -> Script {
        let (state, _) = State::open(Arc::new(MemoryEngine::default()), Options::default()).expect("opened");
        Script { state, index: 0 }
    }

    fn apply(&mut self, header: Header, op: Op) -> Result<Response, Error> {
        self.index += 1;
        let command = Command {
            header: Some(header),
            op: Some(op),
        };
        let position = EntryPosition {
            term: 1,
            index: self.index,
        };
        let outcome = self.state.apply(position, &command).expect("nothing local fails");
        self.state.publish(Bytes::new());
        outcome.response
    }

    fn header(&self, user: &str) -> Header {
        Header {
            user: user.to_string(),
            auth_revision: self.state.reader().auth().revision(),
            ..Header::default()
        }
    }

    /// Applies an auth change as root.
    fn change(&mut self, change: Change) -> Result<(), Error> {
        let op = Op::Auth(AuthChange { change: Some(change) });
        self.apply(self.header("root"), op).map(drop)
    }

    fn user(&mut self, name: &str) -> Result<(), Error> {
        self.change(Change::UserAdd(AuthUserAddRequest {
            name: name.to_string(),
            hashed_password: "hash".to_string(),
            ..Default::default()
        }))
    }

    fn role(&mut self, name: &str) -> Result<(), Error> {
        self.change(Change::RoleAdd(AuthRoleAddRequest {
            name: name.to_string(),
        }))
    }

    fn grant_role(&mut self, user: &str, role: &str) -> Result<(), Error> {
        self.change(Change::UserGrantRole(AuthUserGrantRoleRequest {
            user: user.to_string(),
            role: role.to_string(),
        }))
    }

    fn grant_permission(
        &mut self,
        role: &str,
        kind: Type,
        key: &'static str,
        end: &'static str,
    ) -> Result<(), Error> {
        let perm = Permission {
            perm_type: kind as i32,
            key: Bytes::from_static(key.as_bytes()),
            range_end: Bytes::from_static(end.as_bytes()),
        };
        self.change(Change::RoleGrantPermission(AuthRoleGrantPermissionRequest {
            name: role.to_string(),
            perm: Some(perm),
        }))
    }

    fn enable(&mut self) -> Result<(), Error> {
        self.change(Change::Enable(AuthEnableRequest {}))
    }

    fn put(&mut self, user: &str, request: PutRequest) -> Result<(), Error> {
        self.apply(self.header(user), Op::Put(request)).map(drop)
    }
}

fn put(key: &'static str) -> PutRequest {
    PutRequest {
        key: Bytes::from_static(key.as_bytes()),
        ..PutRequest::default()
    }
}

/// Creates the users root and alice. One role lets alice read and write [a, c), and another lets her read [c,
/// e).
fn script_with_users() -> Script {
    let mut script = Script::new();
    for name in ["root", "alice"] {
        script.user(name).expect("added");
    }
    for role in ["writer", "reader"] {
        script.role(role).expect("added");
        script.grant_role("alice", role).expect("given");
    }
    script.grant_role("root", "root").expect("given");
    script
        .grant_permission("writer", Type::Readwrite, "a", "c")
        .expect("allowed");
    script
        .grant_permission("reader", Type::Read, "c", "e")
        .expect("allowed");
    script.enable().expect("enabled");
    script
}

#[test]
fn enabling_auth_requires_root() {
    let mut script = Script::new();
    assert_eq!(script.enable(), Err(Error::RootUserNotExist));
    script.user("root").expect("added");
    assert_eq!(script.enable(), Err(Error::RootRoleNotExist));
    script
        .grant_role("root", "root")
        .expect("the role root needs no record");
    script.enable().expect("enabled");
    script.enable().expect("again is fine");
    let root = || "root".to_string();
    let refused = Err(Error::InvalidAuthManagement);
    assert_eq!(
        script.change(Change::UserDelete(AuthUserDeleteRequest { name: root() })),
        refused
    );
    assert_eq!(
        script.change(Change::RoleDelete(AuthRoleDeleteRequest { role: root() })),
        refused
    );
    let revoke = AuthUserRevokeRoleRequest {
        name: root(),
        role: root(),
    };
    assert_eq!(script.change(Change::UserRevokeRole(revoke)), refused);
}

#[test]
fn names_are_required_and_unique() {
    let mut script = Script::new();
    assert_eq!(script.user(""), Err(Error::UserEmpty));
    assert_eq!(script.role(""), Err(Error::RoleEmpty));
    script.user("a").expect("added");
    assert_eq!(script.user("a"), Err(Error::UserAlreadyExists));
    script.role("r").expect("added");
    assert_eq!(script.role("r"), Err(Error::RoleAlreadyExists));
    assert_eq!(script.grant_role("b", "r"), Err(Error::UserNotFound));
    assert_eq!(script.grant_role("a", "s"), Err(Error::RoleNotFound));
    assert_eq!(
        script.grant_permission("r", Type::Read, "b", "a"),
        Err(Error::InvalidAuthManagement)
    );
    assert_eq!(
        script.grant_permission("r", Type::Read, "", "\0"),
        Err(Error::InvalidAuthManagement)
    );
    assert_eq!(
        script.grant_permission("s", Type::Read, "a", ""),
        Err(Error::RoleNotFound)
    );
}

#[test]
fn only_changes_increment_the_revision() {
    let mut script = Script::new();
    let revision = |script: &Script| script.state.reader().auth().revision();
    assert_eq!(revision(&script), 1);
    script.user("a").expect("added");
    script.role("r").expect("added");
    script.grant_role("a", "r").expect("given");
    script
        .grant_permission("r", Type::Read, "a", "")
        .expect("allowed");
    assert_eq!(revision(&script), 5);
    script.grant_role("a", "r").expect("twice is fine");
    script
        .grant_permission("r", Type::Read, "a", "")
        .expect("twice is fine");
    assert_eq!(script.user("a"), Err(Error::UserAlreadyExists));
    assert_eq!(revision(&script), 5);
}

#[test]
fn permissions_of_all_roles_are_merged() {
    let mut script = script_with_users();
    assert_eq!(script.put("alice", put("b")), Ok(()));
    assert_eq!(script.put("alice", put("d")), Err(Error::PermissionDenied));
    assert_eq!(script.put("root", put("d")), Ok(()));
    assert_eq!(script.put("", put("b")), Err(Error::UserEmpty));
    assert_eq!(script.put("bob", put("b")), Err(Error::PermissionDenied));
    let auth = script.state.reader().auth();
    let principal = Principal {
        user: "alice",
        revision: auth.revision(),
        system: false,
    };
    let range = |from: &'static str, to: &'static str| RangeRequest {
        key: Bytes::from_static(from.as_bytes()),
        range_end: Bytes::from_static(to.as_bytes()),
        ..RangeRequest::default()
    };
    assert_eq!(
        auth.permit_range(&principal, &range("b", "d")),
        Ok(()),
        "across two roles"
    );
    assert_eq!(
        auth.permit_range(&principal, &range("d", "f")),
        Err(Error::PermissionDenied)
    );
    assert_eq!(auth.permit_root(&principal), Err(Error::PermissionDenied));
}

#[test]
fn transaction_needs_permissions_for_both_branches() {
    let mut script = script_with_users();
    let op = |request| RequestOp {
        request: Some(request),
    };
    let allowed = op(request_op::Request::RequestPut(put("b")));
    let refused = op(request_op::Request::RequestPut(put("x")));
    let nested = op(request_op::Request::RequestTxn(TxnRequest {
        failure: vec![refused.clone()],
        ..TxnRequest::default()
    }));
    let compare = |key: &'static str| Compare {
        key: Bytes::from_static(key.as_bytes()),
        ..Compare::default()
    };
    for (request, answer) in [
        ((vec![], vec![allowed.clone()], vec![]), Ok(())),
        (
            (vec![], vec![allowed.clone()], vec![refused.clone()]),
            Err(Error::PermissionDenied),
        ),
        (
            (vec![], vec![allowed.clone(), nested], vec![]),
            Err(Error::PermissionDenied),
        ),
        ((vec![compare("c")], vec![allowed.clone()], vec![]), Ok(())),
        (
            (vec![compare("x")], vec![allowed], vec![]),
            Err(Error::PermissionDenied),
        ),
    ] {
        let (compare, success, failure) = request;
        let request = TxnRequest {
            compare,
            success,
            failure,
        };
        let header = script.header("alice");
        assert_eq!(script.apply(header, Op::Txn(request)).map(drop), answer);
    }
}

#[test]
fn commands_with_an_old_revision_are_rejected() {
    let mut script = script_with_users();
    let old = script.header("alice");
    script.user("bob").expect("added");
    assert_eq!(
        script.apply(old, Op::Put(put("b"))).map(drop),
        Err(Error::AuthOldRevision)
    );
    let of_the_cluster = Header {
        system: true,
        ..Header::default()
    };
    assert_eq!(script.apply(of_the_cluster, Op::Put(put("z"))).map(drop), Ok(()));
}

#[test]
fn deleted_role_is_revoked_from_all_users() {
    let mut script = script_with_users();
    script
        .change(Change::RoleDelete(AuthRoleDeleteRequest {
            role: "writer".to_string(),
        }))
        .expect("deleted");
    let auth = script.state.reader().auth();
    assert_eq!(auth.user("alice"), Ok(&["reader".to_string()][..]));
    assert_eq!(script.put("alice", put("b")), Err(Error::PermissionDenied));
}

#[test]
fn token_contains_the_log_index() {
    let mut script = script_with_users();
    let ask = |name: &str| {
        Op::Authenticate(Authenticate {
            name: name.to_string(),
            secret: "abc".to_string(),
            key: None,
        })
    };
    let header = script.header("");
    let Ok(Response::Authenticated(granted)) = script.apply(header, ask("alice")) else {
        panic!("refused");
    };
    assert_eq!(granted.token, format!("abc.{}", script.index));
    let header = script.header("");
    assert_eq!(script.apply(header, ask("bob")).map(drop), Err(Error::AuthFailed));
    let late = Header {
        auth_revision: 3,
        ..Header::default()
    };
    assert_eq!(
        script.apply(late, ask("alice")).map(drop),
        Err(Error::AuthOldRevision),
        "the password may have changed since it was looked at"
    );
}

#[test]
fn users_and_roles_are_restored_from_the_engine() {
    let engine = Arc::new(MemoryEngine::default());
    let (state, _) = State::open(engine.clone(), Options::default()).expect("opened");
    let mut script = Script { state, index: 0 };
    script.user("root").expect("added");
    script.grant_role("root", "root").expect("given");
    script
        .change(Change::UserAdd(AuthUserAddRequest {
            name: "cert".to_string(),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        }))
        .expect("added");
    script.enable().expect("enabled");
    script.state.persister().save().expect("saved");
    let before = script.state.reader().auth();
    let (state, _) = State::open(engine, Options::default()).expect("opened");
    let after = state.reader().auth();
    assert_eq!(
        (after.enabled(), after.revision()),
        (before.enabled(), before.revision())
    );
    assert_eq!(
        after.users().collect::<Vec<_>>(),
        before.users().collect::<Vec<_>>()
    );
    assert_eq!(after.password_hash("root"), Some(&b"hash"[..]));
    assert_eq!(after.password_hash("cert"), None);
}

#[test]
fn key_login_rejects_replay_and_is_revoked_with_the_key() {
    let mut script = script_with_users();
    let key = |blob: &'static str| PublicKey {
        blob: Bytes::from_static(blob.as_bytes()),
        comment: "laptop".to_string(),
    };
    let change = |blob| UserKey {
        user: "alice".to_string(),
        key: Some(key(blob)),
    };
    let log_in = |script: &mut Script, blob: &'static str, signed_at| {
        let login = KeyLogin {
            blob: Bytes::from_static(blob.as_bytes()),
            signed_at,
        };
        let login = Authenticate {
            name: "alice".to_string(),
            secret: "abc".to_string(),
            key: Some(login),
        };
        let header = script.header("");
        script.apply(header, Op::Authenticate(login)).map(drop)
    };
    for blob in ["one", "two", "one"] {
        script.change(Change::UserAddKey(change(blob))).expect("added");
    }
    assert_eq!(
        script.state.reader().auth().public_keys("alice"),
        Ok(&[key("one"), key("two")][..])
    );
    assert_eq!(log_in(&mut script, "one", 7), Ok(()));
    for signed_at in [7, 6] {
        assert_eq!(log_in(&mut script, "one", signed_at), Err(Error::LoginProofUsed));
    }
    assert_eq!(
        log_in(&mut script, "two", 6),
        Ok(()),
        "another key has a time of its own"
    );
    assert_eq!(log_in(&mut script, "one", 8), Ok(()));

    let before = script.state.reader().auth().login_means("alice").expect("known");
    script
        .change(Change::UserRevokeKey(change("one")))
        .expect("revoked");
    let after = script.state.reader().auth().login_means("alice").expect("known");
    assert!(!after.include(&before) && before.include(&after));
    let again = script.change(Change::UserRevokeKey(change("one")));
    assert_eq!(again, Err(Error::PublicKeyNotFound));
}

#[test]
fn lease_check_looks_up_one_key_per_permitted_interval() {
    let mut script = script_with_users();
    script
        .grant_permission("writer", Type::Write, "x", "\0")
        .expect("allowed");
    let auth = script.state.reader().auth();
    let check = |user, prefixes: &[&str]| {
        let keys = prefixes
            .iter()
            .flat_map(|prefix| (0..1000).map(move |at| format!("{prefix}{at:03}")));
        let keys: Vec<Bytes> = keys.map(Bytes::from).collect();
        let lookups = std::cell::Cell::new(0);
        let next_key = |_, from: &[u8]| {
            lookups.set(lookups.get() + 1);
            keys.iter().find(|key| &key[..] >= from).cloned()
        };
        let principal = Principal {
            user,
            revision: auth.revision(),
            system: false,
        };
        (auth.permit_lease_keys(&principal, 7, &next_key), lookups.get())
    };
    assert_eq!(check("alice", &["a", "b", "x", "z"]), (Ok(()), 2));
    assert_eq!(
        check("alice", &["a", "c", "x"]),
        (Err(Error::PermissionDenied), 2)
    );
    assert_eq!(check("root", &["a", "c"]), (Ok(()), 0));
}
