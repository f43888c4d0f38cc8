//! An RBAC workload: a user is granted permission for one key after another, and each permission is then
//! revoked. Once a change is acknowledged, every member must enforce it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pontoon_client::{Client, ClientError, Options};
use pontoon_proto::error::Error;
use pontoon_proto::pb::authpb::Permission;
use pontoon_proto::pb::authpb::permission::Type;
use pontoon_proto::pb::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
    RangeRequest,
};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::Instant;
use tonic::Code;

use super::operator::retry_until_done;
use super::support::rpc::put_request;

pub const ROOT: &str = "root";
pub const GUEST: &str = "guest";

/// In milliseconds.
const MAX_PAUSE: u64 = 700;

/// The options of a client that authenticates as `user`.
pub fn login(user: &str) -> Options {
    Options {
        login: Some((user.to_string(), user.to_string())),
        ..Options::default()
    }
}

/// When the permission for a key was granted and revoked. Each has the times of the request and of its
/// acknowledgement.
#[derive(Debug, Clone, Default)]
struct Grant {
    granted: Option<(Duration, Option<Duration>)>,
    revoked: Option<(Duration, Option<Duration>)>,
}

impl Grant {
    /// Whether access was permitted from `begin` to `end`. `None` if the permission changed or is unknown.
    fn between(&self, begin: Duration, end: Duration) -> Option<bool> {
        let Some((_, granted)) = self.granted.filter(|(requested, _)| *requested < end) else {
            return Some(false);
        };
        match self.revoked.filter(|(requested, _)| *requested < end) {
            None => granted.filter(|granted| *granted < begin).map(|_| true),
            Some((_, revoked)) => revoked.filter(|revoked| *revoked < begin).map(|_| false),
        }
    }
}

/// One access to a key.
#[derive(Debug)]
struct Access {
    key: usize,
    begin: Duration,
    end: Duration,
    is_permitted: bool,
}

/// The history of the permissions, and of the accesses that members allowed or denied.
#[derive(Default)]
pub struct Permissions {
    keys: Vec<Grant>,
    accesses: Vec<Access>,
    is_frozen: bool,
}

impl Permissions {
    /// Checks each access. Returns the numbers of permitted and denied accesses.
    pub fn check(&self) -> Result<(usize, usize), String> {
        for access in &self.accesses {
            let permitted = &self.keys[access.key];
            if permitted.between(access.begin, access.end) == Some(!access.is_permitted) {
                return Err(format!("{access:?} contradicts {permitted:?}"));
            }
        }
        let permitted = self.accesses.iter().filter(|access| access.is_permitted).count();
        Ok((permitted, self.accesses.len() - permitted))
    }
}

#[derive(Clone)]
pub struct Users {
    begin: Instant,
    permissions: Arc<Mutex<Permissions>>,
}

fn name(key: usize) -> String {
    format!("user/{key}")
}

impl Users {
    pub fn new() -> Users {
        Users {
            begin: Instant::now(),
            permissions: Arc::default(),
        }
    }

    pub fn check(&self) -> Result<(usize, usize), String> {
        self.permissions.lock().check()
    }

    fn change(&self, key: usize, change: impl FnOnce(&mut Grant, Duration)) {
        let permitted = &mut self.permissions.lock().keys[key];
        change(permitted, self.begin.elapsed());
    }

    /// Stops changing roles after the current key.
    pub fn freeze(&self) {
        self.permissions.lock().is_frozen = true;
    }

    /// Enables authentication, then grants and revokes permissions.
    pub async fn grant_and_revoke(self, root: Arc<Client>, mut rng: StdRng) {
        enable(&root).await;
        for key in 0.. {
            if self.permissions.lock().is_frozen {
                return;
            }
            self.permissions.lock().keys.push(Grant::default());
            pause(&mut rng).await;
            if add_role(&root, key).await.is_err() {
                // A delayed attempt could undo the later revocation, so grants are never retried.
                continue;
            }
            self.change(key, |permitted, now| permitted.granted = Some((now, None)));
            let grant = AuthUserGrantRoleRequest {
                user: GUEST.to_string(),
                role: name(key),
            };
            if root.user_grant_role(grant).await.is_err() {
                continue;
            }
            self.change(key, |permitted, now| {
                permitted.granted = permitted.granted.map(|(requested, _)| (requested, Some(now)));
            });
            pause(&mut rng).await;
            self.change(key, |permitted, now| permitted.revoked = Some((now, None)));
            revoke(&root, key, &mut rng).await;
            self.change(key, |permitted, now| {
                permitted.revoked = permitted.revoked.map(|(requested, _)| (requested, Some(now)));
            });
        }
    }

    /// Accesses the newest keys.
    pub async fn access_keys(self, guest: Arc<Client>, mut rng: StdRng) {
        loop {
            pause(&mut rng).await;
            let count = self.permissions.lock().keys.len();
            let Some(key) = count.checked_sub(rng.random_range(1..=2)) else {
                continue;
            };
            let begin = self.begin.elapsed();
            let is_permitted = match access_key(&guest, key, rng.random()).await {
                Ok(()) => true,
                Err(error) if error.code() == Some(Code::PermissionDenied) => false,
                Err(_) => continue,
            };
            let end = self.begin.elapsed();
            self.permissions.lock().accesses.push(Access {
                key,
                begin,
                end,
                is_permitted,
            });
        }
    }
}

async fn pause(rng: &mut StdRng) {
    tokio::time::sleep(Duration::from_millis(rng.random_range(1..MAX_PAUSE))).await;
}

async fn enable(root: &Client) {
    for user in [ROOT, GUEST] {
        let request = AuthUserAddRequest {
            name: user.to_string(),
            password: user.to_string(),
            ..AuthUserAddRequest::default()
        };
        retry_until_done(&[Error::UserAlreadyExists], || root.user_add(request.clone())).await;
    }
    let request = AuthUserGrantRoleRequest {
        user: ROOT.to_string(),
        role: ROOT.to_string(),
    };
    retry_until_done(&[], || root.user_grant_role(request.clone())).await;
    retry_until_done(&[], || root.auth_enable(AuthEnableRequest {})).await;
}

/// Adds a role with access to one key.
async fn add_role(root: &Client, key: usize) -> Result<(), ClientError> {
    root.role_add(AuthRoleAddRequest { name: name(key) }).await?;
    let request = AuthRoleGrantPermissionRequest {
        name: name(key),
        perm: Some(Permission {
            perm_type: Type::Readwrite as i32,
            key: name(key).into(),
            range_end: "".into(),
        }),
    };
    root.role_grant_permission(request).await.map(drop)
}

/// Revokes the role from the user, revokes the permission from the role, or deletes the role.
async fn revoke(root: &Client, key: usize, rng: &mut StdRng) {
    match rng.random_range(0..3) {
        0 => {
            let request = AuthUserRevokeRoleRequest {
                name: GUEST.to_string(),
                role: name(key),
            };
            retry_until_done(&[Error::RoleNotGranted], || {
                root.user_revoke_role(request.clone())
            })
            .await;
        }
        1 => {
            let request = AuthRoleRevokePermissionRequest {
                role: name(key),
                key: name(key).into(),
                range_end: "".into(),
            };
            let command = || root.role_revoke_permission(request.clone());
            retry_until_done(&[Error::PermissionNotGranted], command).await;
        }
        _ => {
            let request = AuthRoleDeleteRequest { role: name(key) };
            retry_until_done(&[Error::RoleNotFound], || root.role_delete(request.clone())).await;
        }
    }
}

async fn access_key(guest: &Client, key: usize, writes: bool) -> Result<(), ClientError> {
    if writes {
        guest.put(put_request(name(key).as_bytes(), b"")).await.map(drop)
    } else {
        let request = RangeRequest {
            key: name(key).into(),
            ..RangeRequest::default()
        };
        guest.range(request).await.map(drop)
    }
}

#[test]
fn permission_is_unknown_only_while_it_changes() {
    let at = Duration::from_secs;
    let permitted = Grant {
        granted: Some((at(10), Some(at(12)))),
        revoked: Some((at(20), Some(at(22)))),
    };
    let between = |begin, end| permitted.between(at(begin), at(end));
    assert_eq!(
        [between(1, 9), between(13, 19), between(23, 30)],
        [Some(false), Some(true), Some(false)]
    );
    assert_eq!(
        [between(9, 11), between(11, 13), between(19, 21), between(21, 23)],
        [None; 4]
    );
}
