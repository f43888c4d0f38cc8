//! A headless Chromium, controlled through WebDriver.

use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::http::{Answer, ask};
use super::process::{free_port, kill_and_reap, wait_for};

/// Timeout for any browser operation.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Possible locations of chromedriver.
const DRIVERS: [&str; 2] = ["chromedriver", "/usr/lib/chromium/chromedriver"];

/// A window of Chromium.
pub struct Browser {
    driver: Child,
    endpoint: String,
    session: String,
}

impl Browser {
    /// Opens a window. Panics if Chromium and its driver are not installed.
    pub async fn open(width: u32, height: u32) -> Browser {
        let port = free_port();
        let start = |driver: &&str| {
            Command::new(driver)
                .arg(format!("--port={port}"))
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .ok()
        };
        let driver = DRIVERS
            .iter()
            .find_map(start)
            .expect("this test needs Chromium and chromedriver: install them with `just setup`");
        let mut browser = Browser {
            driver,
            endpoint: format!("http://127.0.0.1:{port}"),
            session: String::new(),
        };
        wait_for(PATIENCE, "chromedriver to listen", || async {
            let connection = tokio::net::TcpStream::connect(("127.0.0.1", port)).await;
            connection.ok().map(drop)
        })
        .await;
        let args = [
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--hide-scrollbars",
            // Without a GPU, animations take CPU time from the members and distort the page's figures.
            "--force-prefers-reduced-motion",
            "--disable-background-networking",
            // Names under `.example` stand for other sites. No name is looked up.
            "--host-resolver-rules=MAP *.example 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.*, EXCLUDE localhost",
        ];
        let capabilities = json!({"capabilities": {"alwaysMatch": {
            "browserName": "chrome",
            "goog:chromeOptions": {"args": args},
            "goog:loggingPrefs": {"browser": "ALL"},
        }}});
        let session = browser.post("/session", capabilities).await;
        browser.session = format!("/session/{}", session["sessionId"].as_str().unwrap());
        browser.resize(width, height).await;
        browser
    }

    async fn post(&self, path: &str, body: Value) -> Value {
        let kind = [("content-type", "application/json")];
        let body = body.to_string();
        value(ask(&self.endpoint, "POST", path, &kind, body.as_bytes()).await)
    }

    async fn in_session(&self, path: &str, body: Value) -> Value {
        self.post(&format!("{}/{path}", self.session), body).await
    }

    async fn chromium(&self, command: &str, params: Value) {
        let body = json!({"cmd": command, "params": params});
        self.in_session("goog/cdp/execute", body).await;
    }

    /// Sets the window size in pixels.
    pub async fn resize(&self, width: u32, height: u32) {
        let metrics = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.chromium("Emulation.setDeviceMetricsOverride", metrics).await;
    }

    /// Emulates a preference for the dark or the light color scheme.
    pub async fn prefer_dark(&self, dark: bool) {
        let value = if dark { "dark" } else { "light" };
        let features = json!({"features": [{"name": "prefers-color-scheme", "value": value}]});
        self.chromium("Emulation.setEmulatedMedia", features).await;
    }

    /// Navigates to a URL.
    pub async fn go(&self, url: &str) {
        self.in_session("url", json!({"url": url})).await;
    }

    /// Runs a script and returns its result.
    pub async fn run(&self, script: &str) -> Value {
        let body = json!({"script": script, "args": []});
        self.in_session("execute/sync", body).await
    }

    /// Waits until a script returns a truthy value, and returns that value.
    pub async fn wait(&self, what: &str, script: &str) -> Value {
        let found = wait_for(2 * PATIENCE, what, || async {
            let found = self.run(script).await;
            let is_truthy = !matches!(found, Value::Null | Value::Bool(false)) && found != "" && found != 0;
            is_truthy.then_some(found)
        });
        // This limit expires first, so that the failure can include the page's text.
        if let Ok(found) = tokio::time::timeout(PATIENCE, found).await {
            return found;
        }
        let text = self.run("return document.body.innerText").await;
        panic!("timed out after {PATIENCE:?} waiting for {what}, on a page that shows {text}");
    }

    async fn element(&self, selector: &str) -> String {
        let body = json!({"using": "css selector", "value": selector});
        let found = self.in_session("element", body).await;
        let id = found.as_object().and_then(|object| object.values().next());
        id.and_then(Value::as_str)
            .unwrap_or_else(|| panic!("no {selector}: {found}"))
            .to_string()
    }

    /// Clicks an element. Fails if another element covers it.
    pub async fn click(&self, selector: &str) {
        let element = self.element(selector).await;
        let done = self
            .in_session(&format!("element/{element}/click"), json!({}))
            .await;
        assert!(done.is_null(), "{selector}: {done}");
    }

    /// Replaces the text of an input element.
    pub async fn fill(&self, selector: &str, text: &str) {
        let element = self.element(selector).await;
        self.in_session(&format!("element/{element}/clear"), json!({}))
            .await;
        self.type_into(selector, text).await;
    }

    /// Types into an element. For a file input, `text` is the path.
    pub async fn type_into(&self, selector: &str, text: &str) {
        let element = self.element(selector).await;
        let body = json!({"text": text});
        let done = self.in_session(&format!("element/{element}/value"), body).await;
        assert!(done.is_null(), "{selector}: {done}");
    }

    /// Returns the console's errors and warnings since the last call.
    pub async fn complaints(&self) -> Vec<String> {
        let entries = self.in_session("se/log", json!({"type": "browser"})).await;
        let entries = entries.as_array().cloned().unwrap_or_default();
        let is_problem = |entry: &&Value| entry["level"] == "SEVERE" || entry["level"] == "WARNING";
        let message = |entry: &Value| entry["message"].as_str().unwrap_or_default().to_string();
        entries.iter().filter(is_problem).map(message).collect()
    }

    /// Returns a PNG screenshot of the window.
    pub async fn picture(&self) -> Vec<u8> {
        self.screenshot(&self.session).await
    }

    /// Returns a PNG screenshot of one element.
    pub async fn picture_of(&self, selector: &str) -> Vec<u8> {
        let element = self.element(selector).await;
        self.screenshot(&format!("{}/element/{element}", self.session))
            .await
    }

    async fn screenshot(&self, subject: &str) -> Vec<u8> {
        let path = format!("{subject}/screenshot");
        let picture = value(ask(&self.endpoint, "GET", &path, &[], b"").await);
        let picture = picture.as_str().unwrap();
        BASE64_STANDARD.decode(picture).unwrap()
    }
}

fn value(answer: Answer) -> Value {
    let mut value = answer.json();
    value["value"].take()
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The driver closes the browser only when the session is deleted.
        let _ = self.end_session();
        kill_and_reap(&mut self.driver);
    }
}

impl Browser {
    fn end_session(&self) -> std::io::Result<()> {
        let mut stream = std::net::TcpStream::connect(self.endpoint.trim_start_matches("http://"))?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let request = format!("DELETE {} HTTP/1.1\r\nHost: localhost\r\n\r\n", self.session);
        stream.write_all(request.as_bytes())?;
        stream.read(&mut [0; 512]).map(drop)
    }
}
