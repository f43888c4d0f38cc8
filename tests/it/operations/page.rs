//! The web page: how a member serves it, and how it shows and injects faults in a real browser.

use std::path::Path;
use std::process::Command;

use crate::support::browser::Browser;
use crate::support::cli::pontoon;
use crate::support::cluster::{BINARY, Cluster, PATIENCE, machine};
use crate::support::http::{ask, get};
use crate::support::playground::Playground;
use crate::support::process::{free_port, spawn_logged, tail, wait_for};

/// A JavaScript expression for a member's card.
fn card(name: &str) -> String {
    format!("document.querySelector('article[aria-label={name}]')")
}

/// A script that returns whether a member is shown with this role.
fn is_shown_as(name: &str, role: &str) -> String {
    format!(
        "return {}?.querySelector('.role').textContent.includes('{role}')",
        card(name)
    )
}

fn button(name: &str, act: &str) -> String {
    format!("article[aria-label={name}] button[data-act={act}]")
}

async fn show_view(browser: &Browser, view: &str) {
    browser.click(&format!("#tab-{view}")).await;
    browser
        .wait(
            view,
            &format!("return !document.getElementById('view-{view}').hidden"),
        )
        .await;
}

/// A script that returns whether an element's text includes `text`.
fn includes(id: &str, text: &str) -> String {
    format!("return document.getElementById('{id}').textContent.includes('{text}')")
}

/// A script that sends a key press to an element.
fn press(element: &str, key: &str) -> String {
    let event = format!("new KeyboardEvent('keydown', {{key: '{key}', bubbles: true}})");
    format!("{element}.dispatchEvent({event}); return true")
}

/// A script that chooses an option of a `<select>`.
fn choose(selector: &str, value: &str) -> String {
    format!(
        "const select = document.querySelector('{selector}'); select.value = '{value}'; \
         select.dispatchEvent(new Event('change')); return true"
    )
}

/// For a screenshot, lets the timeline fill without polling, which would disturb what the page measures.
async fn let_page_run(seconds: u64) {
    if std::env::var_os("PONTOON_PICTURES").is_some() {
        tokio::time::sleep(std::time::Duration::from_secs(seconds)).await;
    }
}

/// Saves a screenshot if `PONTOON_PICTURES` names a directory.
async fn screenshot(browser: &Browser, name: &str) {
    if let Some(dir) = std::env::var_os("PONTOON_PICTURES") {
        browser.run("scrollTo(0, 0)").await;
        let file = Path::new(&dir).join(format!("{name}.png"));
        std::fs::write(file, browser.picture().await).unwrap();
    }
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn page_shows_a_failover_and_survives_the_loss_of_its_member() {
    let _machine = machine().await;
    let browser = Browser::open(1366, 1240).await;
    let playground = Playground::start();
    browser.go(playground.page()).await;
    browser
        .wait(
            "the page to show a leader",
            "return document.title.startsWith('leader ')",
        )
        .await;
    browser
        .wait(
            "all members to be shown",
            "return document.querySelectorAll('.member:not(.gone)').length === 3",
        )
        .await;
    let address = browser.run("return location.href").await;
    assert_eq!(
        address,
        format!("{}/#/raft", playground.url(1)),
        "the token must be removed from the URL"
    );

    // Write a key, show its history, list it by prefix, and watch it.
    show_view(&browser, "keys").await;
    browser.fill("#prefix", "app/").await;
    browser.fill("#key", "app/colour").await;
    for (value, versions) in [("blue", 1), ("green", 2)] {
        browser.fill("#value", value).await;
        browser.click("#edit button[type=submit]").await;
        let script = format!(
            "return document.getElementById('edit-says').textContent.startsWith('put at revision') \
             && document.querySelectorAll('#versions tr').length === {versions}"
        );
        browser.wait("the key to be written", &script).await;
    }
    assert_eq!(playground.pontoon(&["get", "app/colour"]), "app/colour\ngreen\n");
    browser.click("#watch").await;
    let listed = |key: &str| {
        format!(
            "return [...document.querySelectorAll('#keys span')].some((one) => one.textContent === '{key}')"
        )
    };
    browser.wait("the keys to be listed", &listed("app/colour")).await;
    // Repeat the write until the watch has started.
    wait_for(PATIENCE, "the watch to show the write", || async {
        playground.pontoon(&["put", "app/by-another", "<b>bold</b>"]);
        (browser.run(&listed("app/by-another")).await == true).then_some(())
    })
    .await;
    assert_eq!(
        browser
            .run("return document.querySelectorAll('#view-keys b').length")
            .await,
        0,
        "values must be escaped"
    );
    assert_eq!(browser.complaints().await, Vec::<String>::new());

    // Make the member that serves the page the leader, and kill it.
    show_view(&browser, "raft").await;
    if browser.run(&is_shown_as("node1", "leader")).await != true {
        browser.click(&button("node1", "lead")).await;
    }
    browser
        .wait("node1 to become the leader", &is_shown_as("node1", "leader"))
        .await;
    browser.run(&choose("#window", "10")).await;
    let script = "return parseInt(document.getElementById('canary-says').textContent, 10)";
    let earlier = browser.wait("the canary to start", script).await;
    browser
        .wait(
            "canary writes",
            &format!("{script} >= Math.max(50, {earlier} + 10)"),
        )
        .await;
    let_page_run(8).await;
    browser.click(&button("node1", "kill")).await;
    let_page_run(3).await;
    browser
        .wait(
            "node1 to be shown as unreachable",
            &is_shown_as("node1", "no answer"),
        )
        .await;
    browser
        .wait(
            "another leader",
            "return /^leader node[23]/.test(document.title) && document.getElementById('banner').hidden",
        )
        .await;
    browser
        .wait(
            "the page to fail over to another member",
            "return /^node[23]$/.test(document.getElementById('through').selectedOptions[0].textContent)",
        )
        .await;
    browser
        .wait(
            "the stopwatch, and all acknowledged writes to be found",
            "const found = document.querySelector('#failover .good'); \
             return found !== null && found.textContent === '0'",
        )
        .await;
    // The page revises the cause and the times as the members' records and clock readings arrive.
    for text in [
        "longest gap between writes",
        ") crashed.",
        "Before the failover, writes were",
    ] {
        browser.wait(text, &includes("failover", text)).await;
    }
    assert_eq!(browser.run(&includes("failover", "of 0 checked")).await, false);
    let show_vote = "const steps = [...document.querySelectorAll('#steps button')]; \
        const vote = steps.find((step) => /grants .* its vote/.test(step.textContent)); \
        vote?.click(); return vote !== undefined";
    browser.wait("a vote in the replay", show_vote).await;
    browser.resize(1366, 768).await;
    let fits = "scrollTo(0, 0); return ['#failover', '#steps', '#members'] \
                .every((part) => document.querySelector(part).getBoundingClientRect().bottom < innerHeight)";
    browser
        .wait("the result, the replay and the members on the first screen", fits)
        .await;
    for (dark, kind) in [(false, "light"), (true, "dark")] {
        browser.prefer_dark(dark).await;
        let seen = format!("return matchMedia('(prefers-color-scheme: dark)').matches === {dark}");
        browser.wait("the colours", &seen).await;
        screenshot(&browser, &format!("failover-{kind}")).await;
    }
    browser.resize(1366, 1240).await;
    browser.click("#fold-timeline summary").await;
    // The timeline shows the old leader in the past, and the new leader in the live view. The old leader's
    // term may be shorter than a step, so each attempt starts at another offset.
    let look_back = "const scrub = document.getElementById('scrub'); \
        window.offset = ((window.offset ?? 0) + 7) % 20; \
        for (let value = 980 + offset; value >= 0; value -= 20) { \
            scrub.value = value; scrub.dispatchEvent(new Event('input')); \
            if (document.getElementById('head-leader').textContent === 'node1') return true; \
        }";
    browser.wait("node1 to lead in the past", look_back).await;
    browser.click("#live").await;
    let leader = browser
        .run("return document.getElementById('head-leader').textContent")
        .await;
    assert!(leader == "node2" || leader == "node3", "{leader}");

    show_view(&browser, "overview").await;
    for (id, text) in [
        ("verdict", "Degraded"),
        ("findings", "node1 is not responding"),
        ("last-failover", "was elected after"),
    ] {
        browser.wait(text, &includes(id, text)).await;
    }

    // The watch has failed over too.
    wait_for(PATIENCE, "the watch to resume", || async {
        playground.pontoon(&["put", "app/after", "1"]);
        (browser.run(&listed("app/after")).await == true).then_some(())
    })
    .await;

    // Wipe the member and restart it.
    show_view(&browser, "raft").await;
    browser.click(&button("node1", "wipe")).await;
    browser
        .wait(
            "the member to be wiped",
            "return document.getElementById('announce').textContent.includes('wiped the data directory')",
        )
        .await;
    browser.click(&button("node1", "start")).await;
    browser
        .wait("node1 to rejoin", &is_shown_as("node1", "follower"))
        .await;
    // Partition two members, which then report the link as down.
    let all_up = "return document.querySelectorAll('#ring .link.up').length === 3";
    browser.wait("all links to be up", all_up).await;
    let cut = "const select = document.querySelector('#links-table select'); select.value = 'cut'; \
               select.dispatchEvent(new Event('change')); return true";
    browser.run(cut).await;
    let broken = "return document.querySelectorAll('#ring .link.down').length > 0";
    browser.wait("the partition to be detected", broken).await;
    browser.resize(420, 1800).await;
    let drawn = "const lanes = document.getElementById('lanes'); \
                 return innerWidth === 420 && lanes.width === lanes.clientWidth";
    browser.wait("the narrow window to be drawn", drawn).await;
    screenshot(&browser, "narrow-dark").await;
    let wide = browser
        .run("return document.documentElement.scrollWidth > innerWidth")
        .await;
    assert_eq!(wide, false, "the page overflows a narrow window");
    let heal = cut.replace("'cut'", "'up'");
    browser.run(&heal).await;
    browser
        .wait("a leader", "return document.title.startsWith('leader ')")
        .await;
    browser.click(&button("node3", "pause")).await;
    browser
        .wait("node3 to be paused", &is_shown_as("node3", "no answer"))
        .await;
    browser.click(&button("node3", "resume")).await;
    browser
        .wait(
            "node3 to resume",
            &format!("return {}.classList.contains('gone') === false", card("node3")),
        )
        .await;
    // The page keeps working without a quorum.
    browser
        .run(&format!("{}.focus(); return true", card("node2")))
        .await;
    browser.run(&press("document.activeElement", "k")).await;
    browser.click(&button("node3", "kill")).await;
    browser
        .wait("no leader", "return document.title.startsWith('no leader')")
        .await;
    browser
        .wait(
            "the page to fail over to the last member",
            "return document.getElementById('through').selectedOptions[0].textContent === 'node1' \
             && document.getElementById('banner').hidden \
             && document.querySelectorAll('.member').length === 3",
        )
        .await;
    browser
        .wait("the verdict", &includes("status", "Unavailable"))
        .await;
    for error in browser.complaints().await {
        // The only expected errors are requests to dead members, and writes without a leader.
        assert!(
            error.contains("Failed to load resource") || error.contains("net::ERR_"),
            "{error}"
        );
    }
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn read_replica_is_labelled_while_it_runs_and_after_it_is_killed() {
    let _machine = machine().await;
    let browser = Browser::open(1300, 900).await;
    let playground = Playground::start_with(&["--nodes", "1", "--replicas", "2"]);
    browser.go(playground.page()).await;
    browser
        .wait("the role", &is_shown_as("replica1", "◇ read replica"))
        .await;
    let kill = button("replica1", "kill");
    let has_buttons = format!("return document.querySelector('{kill}') !== null");
    browser.wait("the buttons", &has_buttons).await;
    assert_eq!(browser.complaints().await, [""; 0]);
    browser.click(&kill).await;
    browser
        .wait("the failure", &is_shown_as("replica1", "no answer, read replica"))
        .await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn faults_injected_on_the_page_are_diagnosed_and_healed() {
    let _machine = machine().await;
    let browser = Browser::open(1300, 1240).await;
    let playground = Playground::start();
    browser.go(playground.page()).await;
    let selectors = "return document.querySelectorAll('.devices select').length === 6";
    browser.wait("the fault selectors", selectors).await;
    for (device, mode, healed, label) in [
        ("firewall", "outbound", "open", "outbound blocked"),
        ("firewall", "inbound", "open", "inbound blocked"),
        ("disk", "hung", "ok", "slow disk"),
    ] {
        let name = format!("node{}", playground.leader().await);
        let selector = format!("article[aria-label={name}] select[data-act={device}]");
        browser.run(&choose(&selector, mode)).await;
        let diagnosed = format!(
            "return {}.querySelector('.problems').textContent.includes('{label}') \
             && document.getElementById('problems').textContent.includes('{name}')",
            card(&name)
        );
        browser.wait(label, &diagnosed).await;
        let summary = format!(r"/{name} \(term \d+\) [a-z ]+ because {name} .+\. node\d was elected/");
        let explained = format!("return {summary}.test(document.getElementById('failover').textContent)");
        browser.wait("the cause of the failover", &explained).await;
        if mode == "outbound" {
            screenshot(&browser, "sick-leader").await;
        }
        browser.run(&choose(&selector, healed)).await;
        let healthy = "return document.getElementById('problems').hidden \
                       && document.querySelectorAll('.member:not(.gone):not(.sick)').length === 3";
        browser.wait("a healthy cluster", healthy).await;
    }
}

/// Saves the events of a failover, and stops the cluster. Returns the names of the old and the new leader.
async fn save_an_incident(file: &Path) -> (String, String) {
    let mut cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let through = cluster.members[(old + 1) % 3].client_url.clone();
    cluster.kill(old);
    wait_for(PATIENCE, "the link failures to be reported", || async {
        let body = get(&through, "/ui/journal").await.text();
        (body.matches("link-down").count() >= 2).then_some(())
    })
    .await;
    let new = cluster.leader().await;
    let names: Vec<String> = cluster.members.iter().map(|member| member.name.clone()).collect();
    let saved = events(&["--save", &file.display().to_string(), "--endpoints", &through]);
    let text = std::fs::read_to_string(file).unwrap();
    assert!(text.starts_with(r#"{"format":1,"saved_at":"#), "{text}");
    // The command prints and saves the member's own result.
    let leadership = get(&through, "/ui/state").await.json()["leadership"].take();
    assert_eq!(
        leadership["failovers"].as_array().unwrap().last().unwrap()["cause"],
        "crashed",
        "{leadership}"
    );
    assert!(saved.starts_with(&format!("{} crashed; ", names[old])), "{saved}");
    assert!(text.contains(r#""cause":"crashed""#), "{text}");
    drop(cluster);
    // Reading the file needs no cluster.
    assert_eq!(events(&["--from", &file.display().to_string()]), saved);
    (names[old].clone(), names[new].clone())
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn saved_incident_is_readable_without_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    save_an_incident(&dir.path().join("incident.jsonl")).await;
}

/// Returns the output of `pontoon events`.
fn events(args: &[&str]) -> String {
    let output = pontoon(&[&["events"], args].concat());
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn saved_incident_is_replayed_on_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("incident.jsonl");
    let path = file.display().to_string();
    let (old, new) = save_an_incident(&file).await;

    let cluster = Cluster::start(1).await;
    let browser = Browser::open(1300, 1240).await;
    browser
        .go(&format!("{}/#/raft", cluster.members[0].client_url))
        .await;
    let live = "return document.title.startsWith('leader ') && document.getElementById('replay').hidden \
                && document.querySelectorAll('.member').length === 1";
    browser.wait("the live cluster", live).await;

    // Invalid files are rejected with a reason.
    for (name, text, why) in [
        (
            "odd.txt",
            "hello",
            "Cannot open odd.txt: line 1 is not valid JSON",
        ),
        (
            "later.jsonl",
            r#"{"format":9,"version":"7.0"}"#,
            "it has format 9, written by version 7.0",
        ),
        ("empty.jsonl", "", "it contains no events"),
        ("other.jsonl", r#"{"colour":"blue"}"#, "line 1 is not an event"),
    ] {
        let invalid = dir.path().join(name);
        std::fs::write(&invalid, text).unwrap();
        browser.type_into("#open", &invalid.display().to_string()).await;
        let shown = format!("return document.getElementById('replay-says').textContent.includes('{why}')");
        browser.wait(why, &shown).await;
        browser
            .wait(
                "the live cluster to stay visible",
                "return document.title.startsWith('leader ')",
            )
            .await;
    }
    let large = dir.path().join("large");
    let sparse = std::fs::File::create(&large).and_then(|file| file.set_len(40 << 20));
    sparse.unwrap();
    browser.type_into("#open", &large.display().to_string()).await;
    let shown = "return document.getElementById('replay-says').textContent.includes('larger than 32 MB')";
    browser.wait("the large file to be rejected", shown).await;
    browser.click("#replay-end").await;
    browser.wait("the live cluster", live).await;

    // The replay opens at the end of the incident, with the new leader and the failover time.
    browser.type_into("#open", &path).await;
    let replaying = "return /^Replaying incident.jsonl, saved at .*[0-9] events of n1, n2, n3, from /\
                     .test(document.getElementById('replay-says').textContent)";
    browser.wait("the incident", replaying).await;
    browser
        .wait("the dead member", &is_shown_as(&old, "no answer"))
        .await;
    browser.wait("the new leader", &is_shown_as(&new, "leader")).await;
    let text = async |id: &str| {
        let text = browser
            .run(&format!("return document.getElementById('{id}').textContent"))
            .await;
        text.as_str().unwrap_or_default().to_string()
    };
    assert_eq!(text("head-leader").await, new);
    let failover = text("failover").await;
    assert!(
        failover.contains("until the new leader")
            && failover.contains(&format!("{old} (term"))
            && failover.contains(") crashed."),
        "{failover}"
    );
    let body = text("events").await;
    assert!(
        body.contains("became leader in term") && body.contains("A majority voted for it"),
        "{body}"
    );
    let buttons = "return document.querySelectorAll('.acts button').length";
    assert_eq!(
        browser.run(buttons).await,
        0,
        "a replay must not offer fault injection"
    );
    for (dark, kind) in [(false, "light"), (true, "dark")] {
        browser.prefer_dark(dark).await;
        screenshot(&browser, &format!("replay-{kind}")).await;
    }
    browser.resize(420, 1800).await;
    browser
        .wait("the narrow window", "return innerWidth === 420")
        .await;
    let wide = "return document.documentElement.scrollWidth > innerWidth";
    assert_eq!(
        browser.run(wide).await,
        false,
        "the page overflows a narrow window"
    );
    screenshot(&browser, "replay-narrow").await;
    browser.resize(1300, 1240).await;

    // Step back with the keyboard, one event at a time, to before the failover.

    let mut back = 0;
    while text("head-leader").await != old {
        browser.run(&press("document.body", ",")).await;
        back += 1;
        assert!(back < 200, "the replay never shows the old leader");
    }
    browser.wait("the old leader", &is_shown_as(&old, "leader")).await;
    assert_eq!(text("failover").await, "None up to this moment.");
    browser.click("#after").await;
    // Go back to the start with the slider.
    let slide = "const scrub = document.getElementById('scrub'); scrub.value = 0; \
                 scrub.dispatchEvent(new Event('input')); return true";
    browser.run(slide).await;
    assert_eq!(
        text("head-leader").await,
        "none",
        "there is no leader at the start"
    );

    // Return to the live cluster.
    browser.click("#replay-end").await;
    browser.wait("the live cluster", live).await;
    assert_eq!(browser.complaints().await, Vec::<String>::new());
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn keys_require_a_login_when_auth_is_enabled() {
    let _machine = machine().await;
    let browser = Browser::open(1100, 1200).await;
    let playground = Playground::start();
    playground.pontoon(&["put", "secret", "value"]);
    for args in [
        &["user", "add", "root:word"][..],
        &["user", "grant-role", "root", "root"],
        &["auth", "enable"],
    ] {
        playground.pontoon(args);
    }
    // Without the token, the page offers no fault injection.
    browser.go(&format!("{}/#/raft", playground.url(2))).await;
    browser
        .wait(
            "the page",
            "return document.title.startsWith('leader ') && !document.getElementById('login-open').hidden",
        )
        .await;
    show_view(&browser, "keys").await;
    browser
        .wait(
            "a refusal",
            "return document.getElementById('keys-says').textContent.includes('not logged in')",
        )
        .await;
    let shown = browser.run("return document.body.textContent").await;
    assert!(!shown.as_str().unwrap().contains("secret"));
    assert_eq!(
        browser
            .run("return document.querySelectorAll('.acts button').length")
            .await,
        0
    );
    browser.click("#login-open").await;
    browser.fill("#user", "root").await;
    for (password, condition) in [
        (
            "wrong",
            "return document.getElementById('login-says').textContent.includes('authentication failed')",
        ),
        ("word", "return !document.getElementById('login').open"),
    ] {
        browser.fill("#password", password).await;
        browser.click("#login button[value=ok]").await;
        browser.wait(condition, condition).await;
    }
    browser
        .wait(
            "the key",
            "return document.getElementById('keys').textContent.includes('secret')",
        )
        .await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn fault_injection_requires_the_token_and_a_member_origin() {
    let _machine = machine().await;
    let playground = Playground::start();
    let page = get(&playground.url(1), "/").await;
    let policy = page.header("content-security-policy").unwrap().to_string();
    let control = policy.split("connect-src 'self' ").nth(1).unwrap();
    let control = control
        .split([' ', ';'])
        .find(|url| (1..=3).all(|member| **url != playground.url(member)));
    let control = control.unwrap().to_string();
    let host = control.trim_start_matches("http://").to_string();
    let bearer = format!("Bearer {}", playground.token());
    // The HTTP helper always sends `Host: localhost`, so write the request by hand.
    let code = |host: &str, token: &str, origin: &str| {
        let control = host_of(&control);
        let host = host.to_string();
        let token = token.to_string();
        let origin = origin.to_string();
        async move {
            use tokio::io::{AsyncReadExt, AsyncWriteExt};
            let mut stream = tokio::net::TcpStream::connect(control).await.unwrap();
            let request = format!(
                "GET /state HTTP/1.1\r\nHost: {host}\r\nAuthorization: {token}\r\n\
                 Origin: {origin}\r\nConnection: close\r\n\r\n"
            );
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            response
                .split(' ')
                .nth(1)
                .and_then(|code| code.parse::<u16>().ok())
                .unwrap()
        }
    };
    let origin = playground.url(2);
    assert_eq!(code(&host, &bearer, &origin).await, 200);
    assert_eq!(code(&host, "Bearer 00", &origin).await, 403);
    assert_eq!(code(&host, "", &origin).await, 403);
    assert_eq!(code(&host, &bearer, "http://evil.example").await, 403);
    assert_eq!(code(&host, &bearer, "http://127.0.0.1:1").await, 403);
    assert_eq!(code("evil.example", &bearer, &origin).await, 403);
    // A member does not expose the token, and has no fault injection endpoint.
    let body = get(&playground.url(1), "/ui/state").await.text();
    assert!(!body.contains(playground.token()));
    for path in ["/do", "/ui/do", "/state"] {
        assert_eq!(
            ask(
                &playground.url(1),
                "POST",
                path,
                &[("authorization", &bearer)],
                b"{}"
            )
            .await
            .status,
            404
        );
    }
}

fn host_of(url: &str) -> String {
    url.trim_start_matches("http://").to_string()
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn fault_injection_requires_loopback_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    for (url, control) in [
        ("http://0.0.0.0", "http://127.0.0.1:1"),
        ("http://127.0.0.1", "http://10.0.0.1:1"),
    ] {
        let listen = format!("{url}:{}", free_port());
        let mut command = Command::new("env");
        let variable = format!("PONTOON_PLAYGROUND={{\"control\":\"{control}\",\"detours\":{{}}}}");
        command
            .arg(variable)
            .arg(BINARY)
            .args(["serve", "--listen-client-urls", &listen, "--data-dir"]);
        let mut child = spawn_logged(command.arg(dir.path().join("data")), &log);
        let status = child.wait().unwrap();
        assert!(!status.success());
        assert!(
            tail(&log).contains("must use loopback addresses"),
            "{}",
            tail(&log)
        );
    }
}

#[test(multi_thread)]
async fn page_is_served_with_security_headers_and_can_be_disabled() {
    let mut cluster = Cluster::start_with(2, &["--cors", "http://elsewhere.example"]).await;
    let url = cluster.members[0].client_url.clone();
    let other = cluster.members[1].client_url.clone();
    let page = get(&url, "/").await;
    assert_eq!(
        (page.status, page.header("content-type")),
        (200, Some("text/html; charset=utf-8"))
    );
    let policy = page.header("content-security-policy").unwrap();
    assert!(
        policy.starts_with("default-src 'none'; script-src 'self';"),
        "{policy}"
    );
    assert!(
        policy.contains(&other) && !policy.contains("unsafe") && !policy.contains('*'),
        "{policy}"
    );
    assert_eq!(page.header("x-frame-options"), Some("DENY"));
    for part in page.text().split('"').filter(|part| part.starts_with("/ui/")) {
        assert_eq!(get(&url, part).await.status, 200, "{part}");
    }
    assert_eq!(get(&url, "/ui/nothing.js").await.status, 404);
    let allowed = async |origin: &str| {
        let response = ask(&url, "GET", "/ui/state", &[("Origin", origin)], b"").await;
        response.header("access-control-allow-origin").map(str::to_string)
    };
    assert_eq!(allowed(&other).await.as_deref(), Some(other.as_str()));
    assert_eq!(
        allowed("http://elsewhere.example").await.as_deref(),
        Some("http://elsewhere.example")
    );
    assert_eq!(allowed("http://evil.example").await, None);

    cluster.kill(0);
    cluster.set_flags(&["--enable-web-page=false"]);
    cluster.restart(0).await;
    assert_eq!(get(&url, "/").await.status, 404);
    assert_eq!(get(&url, "/ui/app.js").await.status, 404);
    assert_eq!(
        get(&url, "/ui/state").await.status,
        200,
        "the state must stay available without the page"
    );
}
