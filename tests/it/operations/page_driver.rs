//! Drives the web page of a member that has authentication enabled.

use serde_json::{Value, json};

use crate::support::browser::Browser;
use crate::support::cluster::Cluster;
use crate::support::http::{Answer, ask, post};
use crate::support::rpc::enable_auth;

/// WebDriver's code for this key.
pub const ENTER: &str = "\u{e007}";

/// A JavaScript expression for the opacities, from 0 to 255, in one row of a canvas. `y` may use `height`.
///
/// It reads a copy, because Chromium logs a warning if a canvas is read repeatedly.
pub fn opacities(canvas: &str, y: &str) -> String {
    format!(
        "(() => {{
           const canvas = document.getElementById('{canvas}'), {{width, height}} = canvas;
           if (!width || !height) return [];
           const copy = new OffscreenCanvas(width, height).getContext('2d');
           copy.drawImage(canvas, 0, 0);
           return copy.getImageData(0, {y}, width, 1).data.filter((_, at) => at % 4 === 3);
         }})()"
    )
}

/// The page, and a second client of the same member.
pub struct Page {
    pub browser: Browser,
    pub url: String,
    pub token: String,
}

impl Page {
    /// Enables authentication, and adds users with the root role and the password `word`.
    pub async fn start(cluster: &Cluster, users: &[&str]) -> Page {
        let url = cluster.members[0].client_url.clone();
        enable_auth(&url, "word").await;
        let mut page = Page {
            browser: Browser::open(1200, 1000).await,
            url,
            token: String::new(),
        };
        page.act_as("root").await;
        for name in users {
            page.call("/v3/auth/user/add", json!({"name": name, "password": "word"}))
                .await;
            page.call("/v3/auth/user/grant", json!({"user": name, "role": "root"}))
                .await;
        }
        page
    }

    /// Logs the browser in as root, once the page requests a login.
    pub async fn log_in(&self) {
        self.click("#login-now").await;
        self.browser.fill("#user", "root").await;
        self.browser.fill("#password", &format!("word{ENTER}")).await;
        self.has("#login[open]", 0).await;
    }

    pub async fn visit(&self, route: &str) {
        self.browser.go(&format!("{}/#/{route}", self.url)).await;
    }

    /// Loads the current URL from scratch, which keeps the login.
    pub async fn reload(&self) {
        let address = self.browser.run("return location.href").await;
        self.browser.go("about:blank").await;
        self.browser.go(address.as_str().unwrap()).await;
        self.shows("#login-open", "root").await;
    }

    /// Checks that the view fits a wide and a narrow window. Saves screenshots in both themes if
    /// `PONTOON_PICTURES` names a directory.
    pub async fn pictures(&self, name: &str) {
        for (width, height, theme) in [
            (400, 2000, "dark"),
            (400, 2000, "light"),
            (1200, 1400, "dark"),
            (1200, 1400, "light"),
        ] {
            self.browser.resize(width, height).await;
            self.browser.prefer_dark(theme == "dark").await;
            self.browser
                .wait(
                    "the view to fit",
                    "return document.documentElement.scrollWidth <= innerWidth",
                )
                .await;
            if let Some(dir) = std::env::var_os("PONTOON_PICTURES") {
                let file = std::path::Path::new(&dir).join(format!("{name}-{width}-{theme}.png"));
                std::fs::write(file, self.browser.picture().await).unwrap();
            }
        }
    }

    /// The browser also logs rejected requests, such as those before the login.
    pub async fn assert_no_script_errors(&self) {
        for complaint in self.browser.complaints().await {
            assert!(
                complaint.contains("/v3/") && complaint.contains("status of 4"),
                "{complaint}"
            );
        }
    }

    pub async fn request(&self, method: &str, path: &str, body: &[u8]) -> Answer {
        let response = ask(&self.url, method, path, &[("authorization", &self.token)], body).await;
        assert_eq!(response.status, 200, "{path}: {}", response.text());
        response
    }

    pub async fn call(&self, path: &str, body: Value) -> Value {
        self.request("POST", path, body.to_string().as_bytes())
            .await
            .json()
    }

    pub async fn put(&self, key: &str, value: impl AsRef<[u8]>) {
        self.request("PUT", &format!("/kv/{key}"), value.as_ref()).await;
    }

    pub async fn value(&self, key: &str) -> Vec<u8> {
        self.request("GET", &format!("/kv/{key}"), b"").await.body
    }

    /// Makes the second client act as `name`.
    pub async fn act_as(&mut self, name: &str) {
        let login = json!({"name": name, "password": "word"}).to_string();
        let login = post(&self.url, "/v3/auth/authenticate", &login).await.json();
        self.token = login["token"].as_str().unwrap().to_string();
    }

    /// Waits until an element's text, or the value of a form field, includes `text`.
    pub async fn shows(&self, selector: &str, text: &str) {
        let script = format!(
            "return [...document.querySelectorAll({})] \
             .some((one) => (one.value || one.textContent).includes({}))",
            json!(selector),
            json!(text)
        );
        self.browser
            .wait(&format!("{text:?} in {selector}"), &script)
            .await;
    }

    pub async fn has(&self, selector: &str, count: usize) {
        let script = format!(
            "return document.querySelectorAll({}).length === {count}",
            json!(selector)
        );
        self.browser
            .wait(&format!("{count} of {selector}"), &script)
            .await;
    }

    pub async fn click(&self, selector: &str) {
        let script = format!(
            "return document.querySelector({})?.checkVisibility()",
            json!(selector)
        );
        self.browser.wait(selector, &script).await;
        self.browser.click(selector).await;
    }
}
