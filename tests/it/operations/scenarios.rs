//! The Raft view's scenarios, their measured results and the replay of their elections, in a real browser.

use serde_json::json;

use super::page_driver::{ENTER, opacities};
use crate::support::browser::Browser;
use crate::support::cli::pontoon;
use crate::support::cluster::{Cluster, PATIENCE, machine};
use crate::support::playground::Playground;
use crate::support::process::wait_for;

const LAPTOP: (u32, u32) = (1366, 800);
const PHONE: (u32, u32) = (400, 800);
/// The steps of any election after the loss of a leader, in this order. The group is the winner.
const ELECTION: &str = r"(node\d) starts a pre-vote.* grants \1 its pre-vote.*\1 starts term .* grants \1 its vote.*\1 has a majority.*\1 commits";

/// Waits until the visible text of an element matches a regular expression.
async fn shows(browser: &Browser, selector: &str, pattern: &str) {
    let script = format!(
        r"const element = document.querySelector({});
          return element?.checkVisibility() && RegExp({}).test(element.innerText.replace(/\s+/g, ' '))",
        json!(selector),
        json!(pattern)
    );
    browser.wait(&format!("/{pattern}/ in {selector}"), &script).await;
}

async fn wait_until_enabled(browser: &Browser, scenario: &str) {
    let script = format!("return document.getElementById('scenario-{scenario}').ariaDisabled === 'false'");
    browser.wait(&format!("{scenario} to be enabled"), &script).await;
}

async fn play(browser: &Browser, scenario: &str) {
    wait_until_enabled(browser, scenario).await;
    browser.click(&format!("#scenario-{scenario}")).await;
}

/// A script that returns whether a row of pixels has a solid bar, which is wider than a grid line or a
/// symbol. `y` is an expression that may use `height`. The labels on the left are skipped.
fn has_bar(canvas: &str, y: &str) -> String {
    let row = opacities(canvas, y);
    format!("return /(255,){{16}}/.test({row}.slice(74).join())")
}

/// Loads a member's page from scratch, and opens the timeline of the last ten seconds.
async fn open(browser: &Browser, url: &str) {
    browser.go("about:blank").await;
    browser.go(url).await;
    shows(browser, "#head-leader", r"n\w*\d").await;
    let script = "const select = document.getElementById('window'); select.value = '10'; \
                  select.dispatchEvent(new Event('change')); document.getElementById('fold-timeline').open = true";
    browser.run(script).await;
}

/// Makes node1 the leader, and returns its term.
async fn make_node1_leader(playground: &Playground) -> u64 {
    wait_for(PATIENCE, "node1 to be the leader", || async {
        if playground.leader().await == 1 {
            return playground.status(1).await["term"].as_u64();
        }
        let request = json!({"act": "lead", "member": "node1"});
        playground.control("POST /do", &request.to_string()).await;
        None
    })
    .await
}

/// Waits for the result of node1's failover, which must be visible without scrolling.
async fn shows_no_lost_writes(browser: &Browser, term: u64) {
    let result = format!(r"^0 writes lost, of [1-9].* node1 \(term {term}\)");
    shows(browser, "#failover", &result).await;
    for (width, height) in [PHONE, LAPTOP] {
        browser.resize(width, height).await;
        let script = format!(
            "scrollTo(0, 0); return innerWidth === {width} && document.documentElement.scrollWidth <= {width} \
             && document.querySelector('#failover .watch').getBoundingClientRect().bottom < {height}"
        );
        browser.wait("the result to be above the fold", &script).await;
    }
}

async fn assert_is_above_the_fold(browser: &Browser, selector: &str) {
    let script =
        format!("return document.querySelector('{selector}').getBoundingClientRect().bottom < innerHeight");
    browser
        .wait(&format!("{selector} to be above the fold"), &script)
        .await;
}

/// node1 runs without a majority, and no member is drawn as stopped, whichever side the page started on.
async fn shows_partitioned_leader(browser: &Browser) {
    shows(
        browser,
        "article[aria-label=node1]",
        "old leader, partitioned.* cannot commit",
    )
    .await;
    let script = "return import('/ui/connection.js').then(({model}) => model.samples.at(-1).members
        .filter(({id}) => model.segments(id).some(({from, alive}) => !alive && from >= model.samples[0].now))
        .map(({name}) => name))";
    assert_eq!(browser.run(script).await, json!([]));
}

async fn assert_no_script_errors(browser: &Browser) {
    for error in browser.complaints().await {
        // Requests fail while members are dead or have no leader.
        let is_request = error.contains("Failed to load resource") || error.contains("net::ERR_");
        assert!(is_request, "{error}");
    }
}

/// Plays each scenario on a fresh page of this member, while node1 is the leader.
async fn play_all_scenarios(member: u16) {
    let _machine = machine().await;
    let browser = Browser::open(LAPTOP.0, LAPTOP.1).await;
    let playground = Playground::start();
    let page = format!("{}/#/raft?token={}", playground.url(member), playground.token());
    let put = |member| {
        pontoon(&["put", "key", "value", "--endpoints", &playground.url(member)])
            .status
            .success()
    };

    for (scenario, process, cause) in [
        ("kill", "stopped", "crashed"),
        ("isolate", "running", "was partitioned"),
    ] {
        let term = make_node1_leader(&playground).await;
        open(&browser, &page).await;
        shows(&browser, "#head-term", &format!("^{term}$")).await;
        play(&browser, scenario).await;
        shows_no_lost_writes(&browser, term).await;
        shows(&browser, "#head-leader", "node[23]").await;
        let loss = format!("^before node1 was the leader in term {term}. .0 ms node1 {cause}");
        shows(&browser, "#steps", &format!("{loss}.*{ELECTION}")).await;
        assert_eq!(playground.member_state(1).await["state"], process);
        assert!(put(2) && !put(1), "only the majority accepts writes");
        assert_is_above_the_fold(&browser, "#steps li:last-child").await;
        assert_is_above_the_fold(&browser, "#members .role").await;
        if scenario == "isolate" {
            shows_partitioned_leader(&browser).await;
        }
        play(&browser, "heal").await;
        wait_until_enabled(&browser, "kill").await;
    }
    shows(
        &browser,
        "#steps",
        "node1 cannot commit .*node1 .* steps down.*node1 .* catches up",
    )
    .await;

    let term = make_node1_leader(&playground).await;
    open(&browser, &page).await;
    shows(&browser, "#head-term", &format!("^{term}$")).await;
    play(&browser, "majority").await;
    let outage = format!(r"^[\d.]+ m?s without a leader node1 \(term {term}\)");
    shows(&browser, "#failover", &outage).await;
    let is_shaded = has_bar("lanes", "height - 21");
    browser.wait("the outage on the timeline", &is_shaded).await;
    assert_eq!(playground.member_state(member).await["state"], "running");
    assert!(!put(member), "a minority accepted a write");
    play(&browser, "heal").await;
    shows_no_lost_writes(&browser, term).await;
    wait_until_enabled(&browser, "kill").await;
    assert!((1..=3).all(put), "all members accept writes again");
    assert_no_script_errors(&browser).await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn scenarios_lose_no_writes_on_the_page_of_the_leader() {
    play_all_scenarios(1).await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn scenarios_lose_no_writes_on_the_page_of_node2() {
    play_all_scenarios(2).await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn scenarios_lose_no_writes_on_the_page_of_node3() {
    play_all_scenarios(3).await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn failover_is_checked_after_a_single_write_or_a_stall_of_the_browser() {
    let cluster = Cluster::start(1).await;
    let browser = Browser::open(LAPTOP.0, LAPTOP.1).await;
    browser.go(&cluster.members[0].client_url).await;
    // The leader's last message is at 100 ms. Its loss is noticed at 1100 ms, and writes resume in term 2.
    for (at, done, term, prefix, resumed, expected) in [
        (90, 110, 1, "own", 1200, json!({"gap": 1100, "checks": true})),
        (90, 1150, 1, "own", 1200, json!({"gap": 60, "checks": true})),
        (90, 110, 2, "own", 1200, json!({"gap": 1100, "checks": true})),
        (900, 1150, 2, "own", 1200, json!(null)),
        (80, 90, 1, "own", 5000, json!({"gap": null, "checks": true})),
        (
            80,
            90,
            1,
            "expired",
            99_000,
            json!({"gap": null, "checks": false}),
        ),
    ] {
        let writes = json!([
            {"at": at, "done": done, "term": term, "prefix": prefix},
            {"at": resumed, "done": resumed + 10, "term": 2, "prefix": "own"},
        ]);
        let script = format!(
            "return import('/ui/canary.js').then(({{Canary}}) => {{
                const canary = Object.assign(new Canary(), {{writes: {writes}, prefix: 'own'}});
                const around = canary.around(100, 2, 1100);
                const gap = around && canary.gap(around);
                return around && {{gap: gap && gap.to - gap.from, checks: canary.canCheck(around)}};
            }})"
        );
        assert_eq!(browser.run(&script).await, expected, "{writes}");
    }
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn canary_keeps_writing_while_the_page_is_busy() {
    let _machine = machine().await;
    let cluster = Cluster::start(1).await;
    let browser = Browser::open(LAPTOP.0, LAPTOP.1).await;
    open(&browser, &format!("{}/#/raft", cluster.members[0].client_url)).await;
    let script = "return (async () => {
        const [{Canary}, {gateway}, {localTime}] =
            await Promise.all(['canary', 'connection', 'model'].map((name) => import(`/ui/${name}.js`)));
        const canary = window.canary = new Canary(gateway);
        canary.set(true);
        while (!canary.writes.some((write) => write.term)) await canary.warmUp();
        window.from = localTime();
        while (localTime() < from + 2000);
    })()";
    browser.run(script).await;
    let acknowledged =
        "return canary.since(from).filter((write) => write.term && write.done < from + 2000).length > 10";
    browser.wait("the writes during the stall", acknowledged).await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn failover_is_replayed_by_keyboard_after_the_old_leader_restarted() {
    let _machine = machine().await;
    let browser = Browser::open(LAPTOP.0, LAPTOP.1).await;
    let playground = Playground::start();
    make_node1_leader(&playground).await;
    // No page is open, so the journal of node1 is lost.
    playground.act(json!({"act": "kill", "member": "node1"})).await;
    wait_for(PATIENCE, "a failover, and node1 to restart", || async {
        playground.try_pontoon(&["put", "key", "value"]).ok()?;
        let request = json!({"act": "start", "member": "node1"}).to_string();
        (playground.control("POST /do", &request).await.0 == 200).then_some(())
    })
    .await;

    let page = format!("{}/#/raft", playground.url(2));
    open(&browser, &page).await;
    shows(&browser, "article[aria-label=node1] .role", "follower").await;

    shows(&browser, "#steps", ELECTION).await;
    browser.type_into("#steps button", ENTER).await;
    let ring = "return document.getElementById('ring').textContent";
    assert_eq!(browser.run(ring).await, "Replay★node1●node2●node3");
    browser.type_into("#steps button", "r").await;
    let has_vote = "return document.querySelector('#ring .message.granted') !== null";
    browser.wait("a vote on the ring", has_vote).await;
    shows(&browser, "#steps [aria-current]", "commits").await;
    let last = browser.run(ring).await;
    assert!(
        last == "Replay✕node1★node2●node3" || last == "Replay✕node1●node2★node3",
        "{last}"
    );
    browser.type_into("#play-end", ENTER).await;
    assert!(browser.run(ring).await.as_str().unwrap().starts_with("●node1"));

    // The page has no token at first.
    shows(&browser, "#scenarios", "link that pontoon cluster printed").await;
    browser.go(&format!("{page}?token={}", playground.token())).await;
    shows(&browser, "article[aria-label=node1] .acts", "Kill").await;
    assert_eq!(browser.run("return location.href").await, page);
    browser.type_into("[aria-label='Kill -9: node1']", ENTER).await;
    shows(&browser, "article[aria-label=node1]:focus .acts", "Start").await;
    assert_no_script_errors(&browser).await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn compose_cluster_shows_commands_and_measures_the_first_failover() {
    let mut cluster = Cluster::prepare(3, &[]).await;
    for (at, member) in cluster.members.iter_mut().enumerate() {
        member.name = format!("node{}", at + 1);
    }
    cluster.token = "pontoon-compose".to_string();
    let all = cluster.initial_cluster();
    for member in 0..3 {
        cluster.set_bootstrap_flags(member, &["--initial-cluster", &all]);
        cluster.spawn(member);
    }
    cluster.await_ready().await;
    let browser = Browser::open(LAPTOP.0, LAPTOP.1).await;
    let leader = cluster.leader().await;
    let [name, other] = [leader, (leader + 2) % 3].map(|at| cluster.members[at].name.clone());
    let url = &cluster.members[(leader + 1) % 3].client_url;
    open(&browser, &format!("{url}/#/raft")).await;
    let commands = format!("compose kill {name} .*disconnect .* {name}.*compose kill {other} {name}$");
    shows(&browser, "#scenarios", &commands).await;

    shows(&browser, "#canary-says", "^[1-9].* acknowledged").await;
    cluster.kill(leader);
    shows(&browser, "#scenarios", &format!("docker compose start {name}$")).await;
    shows(&browser, "#failover", "^0 writes lost").await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn other_cluster_gets_no_canary_writes_and_shows_those_of_its_clients() {
    let cluster = Cluster::start(3).await;
    let browser = Browser::open(LAPTOP.0, LAPTOP.1).await;
    open(&browser, &format!("{}/#/raft", cluster.members[0].client_url)).await;
    shows(&browser, "#canary-says", "^Turn on canary writes").await;
    let has_writes = has_bar("lanes", "26");
    assert_eq!(browser.run(&has_writes).await, false);
    cluster.pontoon(0, &["put", "key", "value"]).await;
    browser.wait("the write on the timeline", &has_writes).await;
}

#[test(multi_thread)]
#[ignore = "needs Chromium"]
async fn log_position_of_a_dead_member_does_not_go_back_after_a_switch() {
    let cluster = Cluster::start(1).await;
    let browser = Browser::open(LAPTOP.0, LAPTOP.1).await;
    browser.go(&cluster.members[0].client_url).await;
    let script = "return import('/ui/model.js').then(({Model}) => {
        const model = new Model();
        return [[9000, 203, 0], [1000, 5, 8000], [9500, 210, 0]].map(([now, last, age_ms]) => {
            model.addSample({now: Date.now(), members: [{id: '1', age_ms, figures: {run: 1, now, last}}]});
            return model.samples.at(-1).members[0].figures.last;
        });
    })";
    assert_eq!(browser.run(script).await, json!([203, 203, 210]));
}
