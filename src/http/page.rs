//! The web page of a member, at `/` of the client port.
//!
//! It is plain HTML, CSS and JavaScript without a build step or a framework. The files in `page/` are
//! compiled into the binary. The Content Security Policy allows only these scripts and styles, and
//! connections only to the members' client URLs (the page switches to another member when its own fails) and
//! to the control API of `pontoon cluster`, if that started the member.
//!
//! The page shows what `/ui/events` and `/ui/charts` send ([`super::cluster_view`]). It
//! reads and writes keys through the JSON gateway, with the token of the user who logged in. `page/app.js`
//! lists its four views.

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use tonic::body::Body;

use super::response::{set_header, text_response};
use crate::server::Server;

const HTML: &str = "text/html; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const IMAGE: &str = "image/svg+xml";

macro_rules! files {
    ($($path:literal, $file:literal, $kind:ident;)*) => {
        /// Path, kind and text of each file.
        const FILES: &[(&str, &str, &str)] = &[$(($path, $kind, include_str!(concat!("page/", $file)))),*];
    };
}

files! {
    "/", "index.html", HTML;
    "/ui/changes.css", "changes.css", STYLE;
    "/ui/keys.css", "keys.css", STYLE;
    "/ui/overview.css", "overview.css", STYLE;
    "/ui/style.css", "style.css", STYLE;
    "/ui/app.js", "app.js", SCRIPT;
    "/ui/canary-settings.js", "canary-settings.js", SCRIPT;
    "/ui/canary-writer.js", "canary-writer.js", SCRIPT;
    "/ui/canary.js", "canary.js", SCRIPT;
    "/ui/change-groups.js", "change-groups.js", SCRIPT;
    "/ui/changes.js", "changes.js", SCRIPT;
    "/ui/chart.js", "chart.js", SCRIPT;
    "/ui/charts.js", "charts.js", SCRIPT;
    "/ui/clients.js", "clients.js", SCRIPT;
    "/ui/confirm.js", "confirm.js", SCRIPT;
    "/ui/connection.js", "connection.js", SCRIPT;
    "/ui/direct.js", "direct.js", SCRIPT;
    "/ui/dom.js", "dom.js", SCRIPT;
    "/ui/election-player.js", "election-player.js", SCRIPT;
    "/ui/election.js", "election.js", SCRIPT;
    "/ui/events.js", "events.js", SCRIPT;
    "/ui/failover.js", "failover.js", SCRIPT;
    "/ui/faults.js", "faults.js", SCRIPT;
    "/ui/feed.js", "feed.js", SCRIPT;
    "/ui/gateway.js", "gateway.js", SCRIPT;
    "/ui/health.js", "health.js", SCRIPT;
    "/ui/incident.js", "incident.js", SCRIPT;
    "/ui/inflate.js", "inflate.js", SCRIPT;
    "/ui/json-format.js", "json-format.js", SCRIPT;
    "/ui/key-bytes.js", "key-bytes.js", SCRIPT;
    "/ui/key-changes.js", "key-changes.js", SCRIPT;
    "/ui/key-diff.js", "key-diff.js", SCRIPT;
    "/ui/key-editor.js", "key-editor.js", SCRIPT;
    "/ui/key-history.js", "key-history.js", SCRIPT;
    "/ui/key-lease.js", "key-lease.js", SCRIPT;
    "/ui/key-listing.js", "key-listing.js", SCRIPT;
    "/ui/key-reads.js", "key-reads.js", SCRIPT;
    "/ui/key-restore.js", "key-restore.js", SCRIPT;
    "/ui/key-sizes.js", "key-sizes.js", SCRIPT;
    "/ui/key-tree.js", "key-tree.js", SCRIPT;
    "/ui/key-watch.js", "key-watch.js", SCRIPT;
    "/ui/keys.js", "keys.js", SCRIPT;
    "/ui/kubernetes-compression.js", "kubernetes-compression.js", SCRIPT;
    "/ui/kubernetes.js", "kubernetes.js", SCRIPT;
    "/ui/log.js", "log.js", SCRIPT;
    "/ui/login.js", "login.js", SCRIPT;
    "/ui/members.js", "members.js", SCRIPT;
    "/ui/model.js", "model.js", SCRIPT;
    "/ui/overview.js", "overview.js", SCRIPT;
    "/ui/permissions.js", "permissions.js", SCRIPT;
    "/ui/problems.js", "problems.js", SCRIPT;
    "/ui/raft.js", "raft.js", SCRIPT;
    "/ui/recent-changes.js", "recent-changes.js", SCRIPT;
    "/ui/recent-history.js", "recent-history.js", SCRIPT;
    "/ui/replay.js", "replay.js", SCRIPT;
    "/ui/revert-command.js", "revert-command.js", SCRIPT;
    "/ui/revert-plan.js", "revert-plan.js", SCRIPT;
    "/ui/revert-steps.js", "revert-steps.js", SCRIPT;
    "/ui/revert-writer.js", "revert-writer.js", SCRIPT;
    "/ui/revert.js", "revert.js", SCRIPT;
    "/ui/revision.js", "revision.js", SCRIPT;
    "/ui/ring.js", "ring.js", SCRIPT;
    "/ui/route.js", "route.js", SCRIPT;
    "/ui/scenarios.js", "scenarios.js", SCRIPT;
    "/ui/selection.js", "selection.js", SCRIPT;
    "/ui/session.js", "session.js", SCRIPT;
    "/ui/summaries.js", "summaries.js", SCRIPT;
    "/ui/tabs.js", "tabs.js", SCRIPT;
    "/ui/timeline.js", "timeline.js", SCRIPT;
    "/ui/undo-rule.js", "undo-rule.js", SCRIPT;
    "/ui/writers.js", "writers.js", SCRIPT;
    "/ui/icon.svg", "icon.svg", IMAGE;
}

/// The paths of the page's files.
pub fn paths() -> impl Iterator<Item = &'static str> {
    FILES.iter().map(|(path, _, _)| *path)
}

/// Responds with a file of the page. `control` is the control API of `pontoon cluster`.
pub fn respond(server: &Server, control: Option<&str>, path: &str) -> Response<Body> {
    let Some((_, kind, text)) = FILES.iter().find(|(own, _, _)| *own == path) else {
        return text_response(StatusCode::NOT_FOUND, "404 page not found\n");
    };
    let mut response = text_response(StatusCode::OK, Bytes::from_static(text.as_bytes()));
    let headers = response.headers_mut();
    set_header(headers, header::CONTENT_TYPE, kind);
    if let Ok(policy) = HeaderValue::from_str(&content_security_policy(&member_origins(server), control)) {
        headers.insert(header::CONTENT_SECURITY_POLICY, policy);
    }
    set_header(headers, header::X_FRAME_OPTIONS, "DENY");
    // With a stricter policy, some browsers send `Origin: null`, which members refuse.
    set_header(headers, header::REFERRER_POLICY, "strict-origin");
    // Revalidated each time, so that an upgrade takes effect.
    set_header(headers, header::CACHE_CONTROL, "no-cache");
    response
}

fn content_security_policy(members: &[String], control: Option<&str>) -> String {
    let connect: Vec<&str> = members.iter().map(String::as_str).chain(control).collect();
    format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self' {}; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        connect.join(" ")
    )
}

/// The origins of all members' pages.
fn member_origins(server: &Server) -> Vec<String> {
    let members = server.reader().members();
    let urls = members.iter().flat_map(|member| &member.client_urls);
    urls.filter_map(|url| origin(url)).collect()
}

/// The origin of an advertised URL. None if it could not be put into the policy safely.
fn origin(url: &str) -> Option<String> {
    let uri: http::Uri = url.parse().ok()?;
    let scheme = uri.scheme_str()?;
    let authority = uri.authority()?.as_str();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || ".-_:[]".contains(c);
    let is_usable = ["http", "https"].contains(&scheme) && authority.chars().all(is_plain);
    is_usable.then(|| format!("{scheme}://{authority}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_small_and_loads_nothing_from_other_sites() {
        let size: usize = FILES.iter().map(|(_, _, text)| text.len()).sum();
        assert!(size < 360_000, "{size} bytes");
        for (path, _, text) in FILES.iter().filter(|(path, _, _)| *path != "/ui/icon.svg") {
            let text = text.replace("http://www.w3.org/2000/svg", "");
            assert!(!text.contains("http://") && !text.contains("https://"), "{path}");
            // Data from the cluster must only be set as text.
            for word in ["innerHTML", "insertAdjacentHTML", "document.write", "eval("] {
                assert!(!text.contains(word), "{path}: {word}");
            }
        }
    }

    #[test]
    fn every_file_that_the_page_refers_to_is_served() {
        for (path, _, text) in FILES {
            let names = text
                .split(['"', '\''])
                .filter_map(|part| match part.strip_prefix("./") {
                    Some(name) if name.ends_with(".js") => Some(format!("/ui/{name}")),
                    _ => part.starts_with("/ui/").then(|| part.to_string()),
                });
            for name in names.filter(|name| name.contains('.')) {
                assert!(paths().any(|served| served == name), "{path} names {name}");
            }
        }
    }

    #[test]
    fn error_kinds_match_the_api_errors() {
        use pontoon_proto::error::Error;

        let (_, table) = include_str!("page/gateway.js")
            .split_once("const KINDS = {\n")
            .unwrap();
        for row in table.lines().take_while(|row| *row != "};") {
            let (kind, phrase) = row.trim().split_once(": ").unwrap();
            let phrase = phrase.trim_matches(['"', ',']);
            let matching = Error::ALL.iter().filter(|error| error.text().contains(phrase));
            let names = Vec::from_iter(matching.map(|error| error.name()));
            if kind == "MessageTooLarge" {
                assert!(
                    names.is_empty()
                        && pontoon_proto::message::body_too_large(1)
                            .message()
                            .contains(phrase)
                );
            } else {
                assert_eq!(names, [kind]);
            }
        }
    }

    #[test]
    fn only_plain_origins_get_into_the_policy() {
        assert_eq!(origin("http://a-b.c:1/x").as_deref(), Some("http://a-b.c:1"));
        assert_eq!(origin("https://[::1]:2").as_deref(), Some("https://[::1]:2"));
        for odd in ["ftp://a:1", "a:1", "http://a;script-src *", "http://u@a:1"] {
            assert_eq!(origin(odd), None, "{odd}");
        }
        let policy = content_security_policy(&["http://a:1".to_string()], Some("http://127.0.0.1:9"));
        assert!(
            policy.contains("connect-src 'self' http://a:1 http://127.0.0.1:9;"),
            "{policy}"
        );
    }
}
