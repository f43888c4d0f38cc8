//! Tests of persistence, key logins and lease checks. The rest is in `../testscripts/auth_*`.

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

struct Fixture {
    state: State,
    index: u64,
}

impl Fixture {
    fn new() -> Fixture {
        let (state, _) = State::open(Arc::new(MemoryEngine::default()), Options::small()).unwrap();
        Fixture { state, index: 0 }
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
        let outcome = self.state.apply(position, &command).unwrap();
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
}

/// Creates the users root and alice. One role lets alice read and write [a, c), and another lets her read [c,
/// e).
fn with_users() -> Fixture {
    let mut fixture = Fixture::new();
    for name in ["root", "alice"] {
        fixture.user(name).unwrap();
    }
    for role in ["writer", "reader"] {
        fixture.role(role).unwrap();
        fixture.grant_role("alice", role).unwrap();
    }
    fixture.grant_role("root", "root").unwrap();
    fixture
        .grant_permission("writer", Type::Readwrite, "a", "c")
        .unwrap();
    fixture.grant_permission("reader", Type::Read, "c", "e").unwrap();
    fixture.enable().unwrap();
    fixture
}

#[test]
fn revoked_key_invalidates_commands_in_flight_after_a_restart_or_snapshot_too() {
    let engine = Arc::new(MemoryEngine::default());
    let (state, _) = State::open(engine.clone(), Options::small()).unwrap();
    let mut fixture = Fixture { state, index: 0 };
    fixture.user("root").unwrap();
    fixture.grant_role("root", "root").unwrap();
    fixture.user("alice").unwrap();
    let raise = crate::state::feature_level::raise_command(crate::state::USER_REVISION_LEVEL);
    fixture.apply(Header::default(), raise).unwrap();
    fixture.enable().unwrap();
    let raised = fixture.header("alice").auth_revision;
    let key = UserKey {
        user: "alice".to_string(),
        key: Some(PublicKey::default()),
    };
    fixture.change(Change::UserAddKey(key.clone())).unwrap();
    assert!(
        fixture
            .state
            .reader()
            .auth()
            .is_still_authenticated("alice", raised)
    );
    fixture.change(Change::UserRevokeKey(key)).unwrap();
    fixture.role("unrelated").unwrap();

    fixture.state.persister().save().unwrap();
    let (restarted, _) = State::open(engine, Options::small()).unwrap();
    let snapshot = fixture.state.snapshot();
    let empty = Arc::new(MemoryEngine::default());
    let (installed, _) = State::restore(
        empty,
        Options::small(),
        snapshot.records().map(|record| Ok(record.unwrap())),
    )
    .unwrap();
    for state in [&fixture.state, &restarted, &installed] {
        let auth = state.reader().auth();
        let valid = |user| {
            let revisions = 0..=auth.revision() + 1;
            Vec::from_iter(revisions.filter(|revision| auth.is_still_authenticated(user, *revision)))
        };
        assert_eq!(valid("root"), Vec::from_iter(raised..=raised + 3));
        assert_eq!(valid("alice"), [raised + 2, raised + 3]);
    }
}

#[test]
fn users_and_roles_are_restored_from_the_engine() {
    let engine = Arc::new(MemoryEngine::default());
    let (state, _) = State::open(engine.clone(), Options::small()).unwrap();
    let mut fixture = Fixture { state, index: 0 };
    fixture.user("root").unwrap();
    fixture.grant_role("root", "root").unwrap();
    fixture
        .change(Change::UserAdd(AuthUserAddRequest {
            name: "cert".to_string(),
            options: Some(UserAddOptions { no_password: true }),
            ..Default::default()
        }))
        .unwrap();
    fixture.enable().unwrap();
    fixture.state.persister().save().unwrap();
    let before = fixture.state.reader().auth();
    let (state, _) = State::open(engine, Options::small()).unwrap();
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
    let mut fixture = with_users();
    let key = |blob: &'static str| PublicKey {
        blob: Bytes::from_static(blob.as_bytes()),
        comment: "laptop".to_string(),
    };
    let change = |blob| UserKey {
        user: "alice".to_string(),
        key: Some(key(blob)),
    };
    let log_in = |fixture: &mut Fixture, blob: &'static str, signed_at| {
        let login = KeyLogin {
            blob: Bytes::from_static(blob.as_bytes()),
            signed_at,
        };
        let login = Authenticate {
            name: "alice".to_string(),
            secret: "abc".to_string(),
            key: Some(login),
            ..Authenticate::default()
        };
        let header = fixture.header("");
        fixture.apply(header, Op::Authenticate(login)).map(drop)
    };
    for blob in ["one", "two", "one"] {
        fixture.change(Change::UserAddKey(change(blob))).unwrap();
    }
    assert_eq!(
        fixture.state.reader().auth().public_keys("alice"),
        Ok(&[key("one"), key("two")][..])
    );
    assert_eq!(log_in(&mut fixture, "one", 7), Ok(()));
    for signed_at in [7, 6] {
        assert_eq!(log_in(&mut fixture, "one", signed_at), Err(Error::LoginProofUsed));
    }
    assert_eq!(
        log_in(&mut fixture, "two", 6),
        Ok(()),
        "each key has its own last login time"
    );
    assert_eq!(log_in(&mut fixture, "one", 8), Ok(()));

    let before = fixture.state.reader().auth().login_credentials("alice").unwrap();
    fixture.change(Change::UserRevokeKey(change("one"))).unwrap();
    let after = fixture.state.reader().auth().login_credentials("alice").unwrap();
    assert!(!after.include(&before) && before.include(&after));
    let again = fixture.change(Change::UserRevokeKey(change("one")));
    assert_eq!(again, Err(Error::PublicKeyNotFound));
}

#[test]
fn lease_check_looks_up_one_key_per_permitted_interval() {
    let mut fixture = with_users();
    fixture
        .grant_permission("writer", Type::Write, "x", "\0")
        .unwrap();
    let auth = fixture.state.reader().auth();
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

#[test]
fn footprint_counts_a_shared_role_once_and_no_change_exceeds_its_estimate() {
    let engine = Arc::new(MemoryEngine::default());
    let (state, _) = State::open(engine.clone(), Options::small()).unwrap();
    let mut fixture = Fixture { state, index: 0 };
    let raise = crate::state::feature_level::raise_command(crate::state::USER_REVISION_LEVEL);
    fixture.apply(Header::default(), raise).unwrap();
    fixture.role("first").unwrap();
    let reader = fixture.state.reader();
    let mut grow = |change: Change| {
        let op = Op::Auth(AuthChange { change: Some(change) });
        let before = reader.footprint();
        let estimate = reader.estimate(&op).footprint;
        fixture.apply(Header::default(), op.clone()).unwrap();
        let growth = reader.footprint() - before;
        assert!(
            (1..=estimate).contains(&growth),
            "{growth} of {estimate} for {op:?}"
        );
        growth
    };
    let (user, role) = (|| "u".repeat(1000), || "shared".to_string());
    grow(Change::RoleAdd(AuthRoleAddRequest { name: role() }));
    for number in 0..100 {
        let perm = Some(Permission {
            key: format!("key {number}").into(),
            ..Permission::default()
        });
        let grant = AuthRoleGrantPermissionRequest { name: role(), perm };
        assert!(grow(Change::RoleGrantPermission(grant)) > 2 * size_of::<Permission>() as u64);
    }
    grow(Change::UserAdd(AuthUserAddRequest {
        name: user(),
        ..Default::default()
    }));
    let grant = AuthUserGrantRoleRequest {
        user: user(),
        role: role(),
    };
    assert!(grow(Change::UserGrantRole(grant)) < 200);
    let key = Some(PublicKey {
        blob: "blob".into(),
        comment: String::new(),
    });
    grow(Change::UserAddKey(UserKey { user: user(), key }));

    fixture.state.persister().save().unwrap();
    let (reopened, _) = State::open(engine, Options::small()).unwrap();
    assert_eq!(reopened.reader().footprint(), reader.footprint());
    for role in [role(), "first".to_string()] {
        fixture
            .change(Change::RoleDelete(AuthRoleDeleteRequest { role }))
            .unwrap();
    }
    let delete = AuthUserDeleteRequest { name: user() };
    fixture.change(Change::UserDelete(delete)).unwrap();
    assert_eq!(reader.auth().footprint(), 0);
}
