//! The names that select the author of a change: a user, a client, or both as `USER@CLIENT`.
//! `USER@` and `@CLIENT` select only in that role, for a name that has both.

use crate::pb::pontoon::client::Stamp;

impl Stamp {
    /// The most specific name of the author. A lease expiry has none, and neither has a hidden author.
    pub fn author(&self) -> Option<String> {
        match (self.user.as_str(), self.client.as_str()) {
            ("", "") => None,
            (name, "") | ("", name) => Some(name.to_string()),
            (user, client) => Some(format!("{user}@{client}")),
        }
    }

    /// Where the change came from, for display: the client, and its address if that differs.
    pub fn origin(&self) -> String {
        match self.address.as_str() {
            "" => self.client.clone(),
            address => format!("{} ({address})", self.client),
        }
    }

    /// Whether `name` selects the author.
    pub fn is_by(&self, name: &str) -> bool {
        let is = |part: &str, text: Option<&str>| !part.is_empty() && text == Some(part);
        is(&self.user, Some(name))
            || is(&self.client, Some(name))
            || is(&self.user, name.strip_suffix('@'))
            || is(&self.client, name.strip_prefix('@'))
            || self.author().as_deref() == Some(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn author_is_selected_by_user_client_or_both() {
        let stamp = Stamp {
            user: "deploy".into(),
            client: "127.0.0.2".into(),
            ..Stamp::default()
        };
        for name in ["deploy", "127.0.0.2", "deploy@127.0.0.2", "deploy@", "@127.0.0.2"] {
            assert!(stamp.is_by(name), "{name}");
        }
        for name in ["", "@", "@deploy", "127.0.0.2@", "deploy@127.0.0.3"] {
            assert!(!stamp.is_by(name) && !Stamp::default().is_by(name), "{name}");
        }
    }
}
