//! A logged-in client of the HTTP API, for tests in which the author of a write matters.

use serde_json::{Value, json};

use super::http::{Answer, ask, post};

#[derive(Clone)]
pub struct Author {
    url: String,
    token: String,
    label: String,
}

impl Author {
    /// Logs in with the password `word`.
    pub async fn log_in(url: &str, name: &str) -> Author {
        let login = json!({"name": name, "password": "word"}).to_string();
        let login = post(url, "/v3/auth/authenticate", &login).await.json();
        Author {
            url: url.to_string(),
            token: login["token"].as_str().unwrap().to_string(),
            label: String::new(),
        }
    }

    pub fn token(&self) -> &str {
        &self.token
    }

    /// The same user, with a label on every write unless that is empty.
    pub fn labeled(&self, label: &str) -> Author {
        Author {
            label: label.to_string(),
            ..self.clone()
        }
    }

    /// Adds a user with the root role, and logs that user in.
    pub async fn add_user(&self, name: &str) -> Author {
        self.call("/v3/auth/user/add", json!({"name": name, "password": "word"}))
            .await;
        self.call("/v3/auth/user/grant", json!({"user": name, "role": "root"}))
            .await;
        Author::log_in(&self.url, name).await
    }

    pub async fn request(&self, method: &str, path: &str, body: &[u8]) -> Answer {
        let headers = [("authorization", &self.token[..]), ("pontoon-label", &self.label)];
        let response = ask(&self.url, method, path, &headers, body).await;
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        response
    }

    pub async fn call(&self, path: &str, body: Value) -> Value {
        self.request("POST", path, body.to_string().as_bytes())
            .await
            .json()
    }

    /// Puts a value, or deletes the key. Returns the revision.
    pub async fn write(&self, key: &str, value: Option<&str>) -> i64 {
        let method = if value.is_some() { "PUT" } else { "DELETE" };
        let body = value.unwrap_or_default().as_bytes();
        let response = self.request(method, &format!("/kv/{key}"), body).await;
        response.header("pontoon-revision").unwrap().parse().unwrap()
    }

    /// Returns a line for each key with this prefix, with a tab before its value.
    pub async fn list(&self, prefix: &str) -> String {
        self.request("GET", &format!("/kv/{prefix}?prefix"), b"")
            .await
            .text()
    }
}
