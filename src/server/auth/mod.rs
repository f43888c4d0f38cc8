//! Authentication: resolves the credentials of a request to a user.
//!
//! A client sends its password once and receives a token, which it sends with every later request. As in
//! etcd, there are two kinds of tokens:
//!
//! * **Simple tokens** (the default) are granted through the log, and their hashes are part of the state. They
//!   stay valid on every member for as long as they are in use ([`token_lifetime`]). Below feature level 8, each
//!   member keeps them in memory instead ([`TokenStore`]). A token's suffix is the index of the log entry that
//!   granted it, so a lagging member waits until it has applied that entry instead of rejecting the token.
//! * **Signed tokens** ([`jwt`]) contain the user name and need no server-side state.
//!
//! A user with a public key sends a [`LoginProof`] in place of the password ([`key_login`]).
//!
//! Authorization is implemented in [`state::auth`](pontoon_store::state::auth).

pub mod jwt;
pub mod key_login;
pub mod restored;
pub mod root_password;
pub mod token_lifetime;
mod tokens;

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use pontoon_proto::error::Error;
use pontoon_proto::login_proof::LoginProof;
use pontoon_proto::pb::pontoon::command::Authenticate;
use pontoon_proto::pb::pontoon::command::command::Op;
use pontoon_proto::pb::pontoon::command::reply::Response;
use pontoon_store::state::auth::{Auth, Principal};
use pontoon_store::state::{Reader, TOKEN_LEVEL};
use pontoon_store::threads;
use tokio::sync::watch;

use self::jwt::{Claims, Jwt};
use self::token_lifetime::TokenUse;
pub use self::tokens::TokenStore;
use super::credentials::{Caller, Credentials, VerifiedUser};
use super::proposals::{OnBehalfOf, Proposer};
use super::read_barrier::ReadBarrier;
use crate::admission::{Account, Admission, Resource};
use crate::raft::identity::Identity;
use crate::raft::replica::Replica;
use crate::traces::{Phase, phase};

/// The number of random letters in a token, as in etcd. 16 letters from an alphabet of 52 give more than 90
/// bits.
const SECRET_LETTERS: usize = 16;
/// The maximum number of login attempts. A login is retried if users change concurrently.
const MAX_LOGIN_ATTEMPTS: usize = 5;

/// The authentication settings.
#[derive(Debug, Clone, Copy)]
pub struct AuthSettings {
    /// `--bcrypt-cost`.
    pub bcrypt_cost: u32,
    /// `--client-cert-auth`: the common name of a client certificate is the user name.
    pub by_certificate: bool,
    /// The memory that the stored tokens may take.
    pub token_bytes: u64,
}

/// Resolves credentials to users. Cheap to clone.
#[derive(Clone)]
pub struct Authenticator {
    reader: Reader,
    identity: Arc<Identity>,
    tokens: Arc<TokenStore>,
    token_use: Arc<TokenUse>,
    /// Set if signed tokens are configured.
    jwt: Option<Arc<Jwt>>,
    applied: watch::Receiver<u64>,
    barrier: ReadBarrier,
    settings: AuthSettings,
    /// How long to wait for the auth revision of a signed token.
    timeout: Duration,
}

impl Authenticator {
    /// Checks credentials against the users that `replica` has applied.
    pub fn new(
        replica: &Replica,
        barrier: ReadBarrier,
        tokens: Arc<TokenStore>,
        jwt: Option<Arc<Jwt>>,
        settings: AuthSettings,
        timeout: Duration,
    ) -> Self {
        Authenticator {
            reader: replica.reader().clone(),
            identity: replica.identity().clone(),
            tokens,
            token_use: Arc::default(),
            jwt,
            applied: replica.applied(),
            barrier,
            settings,
            timeout,
        }
    }

    /// Sets the number of concurrent password hashes for this machine.
    pub fn limit_hashing(admission: &Admission) {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        admission
            .pool(Resource::Passwords)
            .set_capacity(concurrent_hashes(cores) as u64);
    }

    /// Resolves credentials to a user.
    pub async fn identify(&self, credentials: &Credentials) -> Result<Caller, Error> {
        let auth = self.reader.auth();
        let _phase = auth.enabled().then(|| phase(Phase::Auth));
        if let Some(verified) = credentials.verified_user.as_ref().filter(|_| auth.enabled()) {
            let current = auth.login_credentials(&verified.name);
            credentials.ticket.set_user(&verified.name);
            return if current.is_some_and(|current| current.include(&verified.means)) {
                Ok(Caller {
                    user: verified.name.clone(),
                    revision: auth.revision(),
                })
            } else {
                Err(Error::InvalidAuthToken)
            };
        }
        let common_name = credentials.common_name.as_ref();
        let common_name = common_name.filter(|_| self.settings.by_certificate);
        let caller = match (&credentials.token, common_name, &self.jwt) {
            _ if !auth.enabled() => return Ok(Caller::default()),
            (Some(token), _, None) => self.simple_token_caller(token).await,
            (Some(token), _, Some(jwt)) => Box::pin(self.jwt_caller(jwt.verify(token)?)).await,
            (None, Some(name), _) => Ok(Caller {
                user: name.clone(),
                revision: auth.revision(),
            }),
            (None, None, _) => Ok(Caller::default()),
        }?;
        credentials.ticket.set_user(&caller.user);
        Ok(caller)
    }

    /// Resolves credentials to a user, for a call that may outlive them. Returns `None` if authentication is
    /// disabled or there are no credentials.
    pub async fn verify_user(&self, credentials: &Credentials) -> Result<Option<VerifiedUser>, Error> {
        // Read the auth state first, so that a concurrent password change invalidates the call.
        let auth = self.reader.auth();
        let name = self.identify(credentials).await?.user;
        let means = auth.login_credentials(&name);
        Ok(means.map(|means| VerifiedUser { name, means }))
    }

    /// Checks a password that a request carries in place of a token. Adds no log entry.
    pub async fn verify_password(
        &self,
        account: &Account,
        name: &str,
        password: &str,
    ) -> Result<VerifiedUser, Error> {
        let auth = self.reader.auth();
        self.check_password(account, &auth, name, password).await?;
        Ok(VerifiedUser {
            name: name.to_string(),
            means: auth.login_credentials(name).ok_or(Error::AuthFailed)?,
        })
    }

    async fn simple_token_caller(&self, token: &str) -> Result<Caller, Error> {
        let (secret, index) = token.rsplit_once('.').ok_or(Error::InvalidAuthToken)?;
        self.wait_applied(index.parse().map_err(|_| Error::InvalidAuthToken)?)
            .await?;
        // Read the revision first. If the user is deleted between the two reads, apply detects the stale
        // revision.
        let auth = self.reader.auth();
        let revision = auth.revision();
        if let Some(recent) = self.token_use.recent_caller(secret)
            && auth.is_still_authenticated(&recent.user, recent.revision)
        {
            return Ok(Caller { revision, ..recent });
        }
        let hash = token_lifetime::hash(self.identity.cluster_id(), secret);
        let Some(user) = self.reader.token_user(&hash) else {
            let user = self.tokens.user(token).ok_or(Error::InvalidAuthToken)?;
            return Ok(Caller { user, revision });
        };
        let caller = Caller { user, revision };
        self.token_use.record_use(secret, hash, caller.clone());
        Ok(caller)
    }

    /// Rejects a token with an older auth revision. If this member has not applied the token's revision yet,
    /// waits for it.
    async fn jwt_caller(&self, claims: Claims) -> Result<Caller, Error> {
        let mut applied = self.applied.clone();
        let is_known = |_: &u64| self.reader.auth().revision() >= claims.revision;
        let known = tokio::time::timeout(self.timeout, applied.wait_for(is_known)).await;
        match known {
            Ok(Ok(_)) if self.reader.auth().revision() == claims.revision => Ok(Caller {
                user: claims.username,
                revision: claims.revision,
            }),
            Ok(Err(_)) => Err(Error::Stopped),
            _ => Err(Error::AuthOldRevision),
        }
    }

    /// Waits until the entry that granted a token is applied here, or else until this member is current. A token from
    /// before a restore has an index that the new log may never reach.
    async fn wait_applied(&self, index: u64) -> Result<(), Error> {
        if *self.applied.borrow() >= index {
            return Ok(());
        }
        let mut applied = self.applied.clone();
        Box::pin(async {
            let reached = async { applied.wait_for(|applied| *applied >= index).await.map(drop) };
            tokio::select! {
                biased;
                reached = reached => reached.map_err(|_| Error::Stopped),
                current = self.barrier.wait_linearizable() => current,
            }
        })
        .await
    }

    /// Issues a token for a user name and a password. The password may be a [`LoginProof`] for this cluster.
    pub async fn authenticate(
        &self,
        account: &Account,
        proposer: &Proposer,
        name: &str,
        password: &str,
    ) -> Result<String, Error> {
        let cluster_id = self.identity.cluster_id();
        let proof = LoginProof::parse(password);
        for _ in 0..MAX_LOGIN_ATTEMPTS {
            let auth = self.reader.auth();
            if !auth.enabled() {
                return Err(Error::AuthNotEnabled);
            }
            let key = match &proof {
                Some(proof) => {
                    let _phase = phase(Phase::Auth);
                    Some(key_login::verify(&auth, cluster_id, name, proof, now())?)
                }
                None => {
                    self.check_password(account, &auth, name, password).await?;
                    None
                }
            };
            // A proof may be used only once in the whole cluster, which only the log can enforce.
            if let (Some(jwt), None) = (&self.jwt, &key) {
                return self.issue_jwt(jwt, name, auth.revision());
            }
            let secret = random_secret();
            let login = Op::Authenticate(Authenticate {
                name: name.to_string(),
                key,
                ..self.token_fields(&secret)
            });
            let unauthenticated = Principal {
                user: "",
                revision: auth.revision(),
                system: false,
            };
            match proposer
                .submit(OnBehalfOf::User(unauthenticated), None, login)
                .await
            {
                Ok(Response::Authenticated(granted)) => {
                    return match &self.jwt {
                        Some(jwt) => self.issue_jwt(jwt, name, auth.revision()),
                        None => Ok(secret.clone() + granted.token.trim_prefix(secret.as_str())),
                    };
                }
                Ok(_) => return Err(Error::AuthFailed),
                Err(Error::AuthOldRevision) => {}
                Err(other) => return Err(other),
            }
        }
        Err(Error::AuthOldRevision)
    }

    /// The fields of a login that identify its token. The secret enters the log only below [`TOKEN_LEVEL`].
    fn token_fields(&self, secret: &str) -> Authenticate {
        if self.reader.feature_level() < TOKEN_LEVEL {
            return Authenticate {
                secret: secret.to_string(),
                ..Authenticate::default()
            };
        }
        let hash = token_lifetime::hash(self.identity.cluster_id(), secret);
        self.token_use.record_login(hash);
        Authenticate {
            token_hash: Bytes::copy_from_slice(&hash),
            max_token_bytes: self.settings.token_bytes,
            ..Authenticate::default()
        }
    }

    /// Issues a signed token for a user who was verified at an auth revision. Such a token is valid at one
    /// revision only, so it gets the latest one at which the verification still holds.
    fn issue_jwt(&self, jwt: &Jwt, name: &str, verified_at: u64) -> Result<String, Error> {
        let auth = self.reader.auth();
        let is_current = auth.is_still_authenticated(name, verified_at);
        jwt.issue(name, if is_current { auth.revision() } else { verified_at })
    }

    /// Fails unless `password` is the user's password. An unknown user takes as long as a wrong password, so
    /// that timing does not reveal which users exist.
    async fn check_password(
        &self,
        account: &Account,
        auth: &Auth,
        name: &str,
        password: &str,
    ) -> Result<(), Error> {
        let hash = auth.password_hash(name);
        let hash = hash.map(|hash| String::from_utf8_lossy(hash).into_owned());
        let password = password.to_string();
        let bcrypt_cost = self.settings.bcrypt_cost;
        let verify = move || match hash {
            Some(hash) => bcrypt::verify(password, &hash).unwrap_or(false),
            None => {
                // Hash only to spend the same time.
                let _ = bcrypt::hash(password, bcrypt_cost);
                false
            }
        };
        let is_valid = self.run_blocking(account, verify).await?;
        if is_valid { Ok(()) } else { Err(Error::AuthFailed) }
    }

    /// Hashes a password before it is written to the log.
    pub async fn hash_password(&self, account: &Account, password: String) -> Result<String, Error> {
        let bcrypt_cost = self.settings.bcrypt_cost;
        let hash = move || bcrypt::non_truncating_hash(password, bcrypt_cost);
        let hashed = self.run_blocking(account, hash).await?;
        hashed.map_err(|_| Error::PasswordTooLong)
    }

    /// Runs CPU-bound work on a blocking thread, when it is the client's turn.
    async fn run_blocking<T: Send + 'static>(
        &self,
        account: &Account,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let _phase = phase(Phase::Auth);
        let permit = account.acquire(Resource::Passwords, 1, 1).await?;
        let worked = threads::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        worked.await.map_err(|_| Error::Stopped)
    }
}

/// How many passwords are hashed at a time. By design, each takes almost 100 ms of CPU time, and needs no
/// valid credentials, so a quarter of the cores is left for other work.
fn concurrent_hashes(cores: usize) -> usize {
    (cores * 3 / 4).max(2)
}

/// Microseconds since the Unix epoch.
fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_micros() as i64
}

fn random_secret() -> String {
    use rand::RngExt;
    const LETTERS: &[u8] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
    let mut rng = rand::rng();
    let letter = |_| char::from(LETTERS[rng.random_range(0..LETTERS.len())]);
    (0..SECRET_LETTERS).map(letter).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_hashing_scales_with_the_cores() {
        assert_eq!([1, 2, 4, 16].map(concurrent_hashes), [2, 2, 3, 12]);
    }

    #[test]
    fn random_secrets_are_distinct() {
        assert_ne!(random_secret(), random_secret());
        assert_eq!(random_secret().len(), SECRET_LETTERS);
    }
}
