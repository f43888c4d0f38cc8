//! The simple tokens that were granted below feature level 8, which a member holds only in memory.
//!
//! Every login adds a token on every member. Tokens are not charged like stored data, because root must be able to
//! log in to a full cluster. They have a fixed share of the memory instead. When that is full, the least recently
//! used ones expire early, and their clients authenticate again.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use pontoon_store::state::TokenChange;
use tokio::time::Instant;

/// Expired tokens are removed whenever the store has grown by this many.
const TOKENS_PER_EXPIRY_SCAN: usize = 1024;
/// The memory of a token, without its user's name.
const TOKEN_BYTES: usize = 192;

pub struct TokenStore {
    tokens: Mutex<Tokens>,
    /// A token expires after being unused for this long.
    ttl: Duration,
    max_bytes: usize,
}

#[derive(Default)]
struct Tokens {
    held: BTreeMap<String, HeldToken>,
    bytes: usize,
}

struct HeldToken {
    user: String,
    until: Instant,
}

impl TokenStore {
    /// An empty store.
    pub fn new(ttl: Duration, max_bytes: usize) -> Self {
        TokenStore {
            tokens: Mutex::default(),
            ttl,
            max_bytes,
        }
    }

    /// Applies a token change from the log.
    pub fn apply(&self, change: TokenChange) {
        let mut tokens = self.tokens.lock();
        match change {
            TokenChange::Granted(granted) => {
                let now = Instant::now();
                if tokens.held.len() % TOKENS_PER_EXPIRY_SCAN == TOKENS_PER_EXPIRY_SCAN - 1 {
                    tokens.retain(|token| token.until > now);
                }
                while tokens.bytes > self.max_bytes {
                    tokens.expire_oldest();
                }
                let token = HeldToken {
                    user: granted.user,
                    until: now + self.ttl,
                };
                tokens.bytes += token.bytes();
                tokens.bytes -= tokens
                    .held
                    .insert(granted.token, token)
                    .map_or(0, |old| old.bytes());
            }
            TokenChange::Revoked(user) => tokens.retain(|token| token.user != user),
            TokenChange::AllRevoked => *tokens = Tokens::default(),
        }
    }

    /// Returns the user of a token, and extends the token's expiry.
    pub(super) fn user(&self, token: &str) -> Option<String> {
        let now = Instant::now();
        let mut tokens = self.tokens.lock();
        let found = tokens.held.get_mut(token).filter(|found| found.until > now)?;
        found.until = now + self.ttl;
        Some(found.user.clone())
    }
}

impl Tokens {
    fn retain(&mut self, is_kept: impl Fn(&HeldToken) -> bool) {
        self.held.retain(|_, token| is_kept(token));
        self.bytes = self.held.values().map(HeldToken::bytes).sum();
    }

    /// Removes a quarter of the tokens, so that few logins need a scan. There must be at least one.
    fn expire_oldest(&mut self) {
        let mut expiries = Vec::from_iter(self.held.values().map(|token| token.until));
        let (_, &mut newest_removed, _) = expiries.select_nth_unstable(self.held.len() / 4);
        self.retain(|token| token.until > newest_removed);
    }
}

impl HeldToken {
    fn bytes(&self) -> usize {
        TOKEN_BYTES + self.user.len()
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::pb::pontoon::command::Authenticated;

    use super::*;

    const TTL: Duration = Duration::from_secs(300);

    fn granted(user: &str, token: &str) -> TokenChange {
        TokenChange::Granted(Authenticated {
            user: user.to_string(),
            token: token.to_string(),
        })
    }

    #[test]
    fn a_token_is_valid_until_it_is_revoked() {
        let tokens = TokenStore::new(TTL, usize::MAX);
        tokens.apply(granted("alice", "a.1"));
        tokens.apply(granted("alice", "b.2"));
        tokens.apply(granted("bob", "c.3"));
        assert_eq!(tokens.user("a.1").as_deref(), Some("alice"));
        assert_eq!(tokens.user("x.1"), None);
        tokens.apply(TokenChange::Revoked("alice".to_string()));
        assert_eq!([tokens.user("a.1"), tokens.user("b.2")], [None, None]);
        assert_eq!(tokens.user("c.3").as_deref(), Some("bob"));
        tokens.apply(TokenChange::AllRevoked);
        assert_eq!(tokens.user("c.3"), None);
    }

    #[test]
    fn an_unused_token_expires() {
        let tokens = TokenStore::new(Duration::ZERO, usize::MAX);
        tokens.apply(granted("alice", "a.1"));
        assert_eq!(tokens.user("a.1"), None);
    }

    #[test(start_paused)]
    async fn flood_of_logins_expires_only_the_least_recently_used_tokens() {
        let tokens = TokenStore::new(TTL, 100 * TOKEN_BYTES);
        tokens.apply(granted("alice", "busy"));
        for number in 0..1000 {
            tokio::time::advance(Duration::from_millis(1)).await;
            tokens.apply(granted("bob", &number.to_string()));
            assert!(tokens.tokens.lock().held.len() <= 100);
            assert!(tokens.user("busy").is_some());
        }
        assert_eq!(tokens.user("0"), None);
        assert!((950..1000).all(|number| tokens.user(&number.to_string()).is_some()));
    }
}
