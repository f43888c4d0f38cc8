//! Join tokens, for which a process at any URL receives the cluster's key.
//!
//! A token is its expiry and a code of that expiry under the key, so any member can verify it and none stores it.
//! A new key invalidates all tokens, because a removed member could have created some.

use pontoon_transport::tls::ClusterKey;

/// Creates a token that is valid until `expires`, in seconds since the Unix epoch.
pub fn create(key: &ClusterKey, expires: u64) -> String {
    format!("{expires}-{:032x}", signature(key, expires))
}

/// Fails with the reason unless `token` is valid at `now`, in seconds since the Unix epoch.
pub fn verify(key: &ClusterKey, token: &str, now: u64) -> Result<(), &'static str> {
    let parse =
        |(expires, code): (&str, &str)| Some((expires.parse().ok()?, u128::from_str_radix(code, 16).ok()?));
    match token.trim().split_once('-').and_then(parse) {
        None => Err("is malformed"),
        Some((expires, code)) if code != signature(key, expires) => {
            Err("is for another cluster, or a member has been removed since it was created")
        }
        Some((expires, _)) if expires <= now => Err("has expired"),
        Some(_) => Ok(()),
    }
}

fn signature(key: &ClusterKey, expires: u64) -> u128 {
    key.sign(&format!("join until {expires}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_needs_its_key_and_its_expiry() {
        let [key, other] = [(); 2].map(|()| ClusterKey::generate(Default::default()).unwrap());
        let token = create(&key, 100);
        assert_eq!(verify(&key, &token, 99), Ok(()));
        assert_eq!(verify(&key, &token, 100), Err("has expired"));
        assert!(verify(&other, &token, 99).is_err());
        assert!(verify(&key, &token.replacen("100", "900", 1), 99).is_err());
        for malformed in ["", "-", "100", "100-", "x-1"] {
            assert_eq!(verify(&key, malformed, 99), Err("is malformed"));
        }
    }
}
