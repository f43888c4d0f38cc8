//! Two parity checks for the command line. First, etcdctl and Pontoon's CLI must produce the same output and
//! exit code for the same commands against the same server. Second, `scripts/etcdctl-tour.sh`, which runs
//! etcdctl against every service, must print the same output for etcd and for Pontoon.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use crate::support::cluster::{BINARY, Cluster};
use crate::support::etcd::{Etcd, without_repeated_term};
use crate::support::process::{kill_and_reap, signal};
use crate::support::programs::require;

/// Sections of `scripts/etcdctl-tour.sh`.
const TOUR: &[&str] = &[
    "kv",
    "txn",
    "lease",
    "watch",
    "lock",
    "elect",
    "member",
    "maintenance",
    "defrag",
    "snapshot",
    "auth",
];

/// Timeout for one line of output.
const LINE_TIMEOUT: Duration = Duration::from_secs(30);

/// One command per line, with its stdin after `<`. For a command marked `!`, etcdctl prints its help, so only
/// the exit code is compared. `''` is an empty argument. `$lease` and `$member` are the most recently created
/// IDs, taken from earlier output, and `$now` is the current revision.
const SCRIPT: &str = r#"
put a 1
put a 2 --prev-kv
put a 3 --prev-kv -w json
put a 4 --prev-kv -w fields
put a 4 -w table
put "from < stdin" < some\nlines\n
put -- -dash -value
put a x --ignore-value
put a --ignore-value
put none --ignore-value
put none 1 --ignore-lease
put a 1 --ignore-lease --lease 5
put a 1 --lease 5
put a 1 --lease xyz
put a
put
put '' x
put dir/a 1
put dir/b 2
put dir/c 1
get a
get a -w json
get a -w fields
get a -w table
get a --hex
get none
get none -w json
get none -w fields
get dir/ --prefix
get dir/ --prefix -w json
get dir/ --prefix=true --keys-only=true --limit=2
get dir/ --prefix --print-value-only
get dir/ --prefix --print-value-only -w json
get dir/ --prefix --order=DESCEND --sort-by=VALUE
get dir/ --prefix --order=descend
get dir/a dir/c
get dir/a --from-key --consistency=s
get '' --prefix --keys-only
get -- -dash
get a --rev 1000000
get a --prefix --from-key
get a b --prefix
get a --order UP
get a --sort-by SIZE
get a --consistency x
! get a --no-such-option
get a -w yaml
get
! no-such-verb
txn < value("a") = "x"\nmod("a") > "0"\n\nput a 1\n\nget a\nput t "b \x41"\ndel none\n\n
txn -w json < create("t") > "0"\n\nput t 2 --prev-kv\nget dir/ --prefix --limit 1\ndel dir/a --prev-kv\n\n\n
txn -w fields < version("t") = "2"\nmod("t") != "1"\n\nput t 3 --prev-kv\nget dir/ --prefix --limit 1\ndel dir/b --prev-kv\n\n\n
txn -i < \nput t 4\n\n\n
txn < \nput t 4\nput t 5\n\n\n
txn < \nput t\n\n\n
txn < value("a" = "x"\n\n\n\n
txn < size("a") = "1"\n\n\n\n
txn < \nfetch a\n\n\n
txn < \nput t 4\n\n
del dir/c
del dir/ --prefix -w json
del -w fields a --prev-kv
del none
del a b --prefix
del
compaction $now
compaction 1
compaction 1000000
compaction x
compaction
get t --rev 2
lease grant 100 -w json
lease grant 100 -w fields
lease grant 0
lease grant x
lease grant
lease grant 1000
put l/1 x --lease $lease
lease timetolive $lease
lease timetolive $lease --keys
lease timetolive $lease --keys -w json
lease timetolive $lease -w fields
lease keep-alive $lease --once
lease keep-alive $lease --once -w json
lease keep-alive $lease --once -w fields
get l/1 -w fields
lease revoke $lease
lease revoke $lease
lease revoke x
lease timetolive $lease
lease timetolive $lease -w json
lease keep-alive $lease
lease keep-alive $lease --once
lease keep-alive
get l/ --prefix
member list
member list -w json
member list -w fields
member list -w table
member add
member add n
member add n --learner --peer-urls http://127.0.0.1:1,http://127.0.0.1:3
member list
member update $member --peer-urls http://127.0.0.1:2
member update $member
member update $member --peer-urls http://127.0.0.1:2 -w json
member promote $member
member remove $member -w json
member remove $member
member remove x
member remove
endpoint status
endpoint status -w json
endpoint status -w fields
endpoint status -w table
endpoint status --cluster
endpoint health -w json
endpoint health -w table
endpoint health -w fields
endpoint hashkv
endpoint hashkv -w json
endpoint hashkv -w fields
endpoint hashkv -w table --cluster
alarm list
alarm disarm
alarm disarm -w json
defrag
move-leader 1234567812345678
move-leader x
move-leader
watch
watch a --
lock
elect
elect a b c
elect -l a b
make-mirror
user add u:pw
user add u2 --new-user-password pw
user add u:pw -w json
user add :pw
user add
user add u3 --interactive=false < pw\n
user passwd u --interactive=false < pw\n
user list
user list -w json
role add r
role add r
role grant-permission r read a
role grant-permission r readwrite dir/ --prefix
role grant-permission r write k --from-key
role grant-permission r READ k z -w json
role grant-permission r own k
role grant-permission r read k z --prefix
role grant-permission r
role get r
role get r -w json
role get r -w fields
role get none
role list
role list -w fields
user grant-role u r
user grant-role u none
user grant-role u2 r -w fields
user get u
user get u -w json
user get u --detail
user get u2
user revoke-role u r
user revoke-role u r
role revoke-permission r a
role revoke-permission r dir/ --prefix
role revoke-permission r k --from-key
role revoke-permission r none
auth enable
auth disable
role delete r
role delete r
user delete u
user delete u2
user delete u3 -w json
user delete u
"#;

/// An etcdctl-compatible program and the endpoint that it connects to.
struct Ctl<'a> {
    program: &'a str,
    endpoint: &'a str,
}

impl Ctl<'_> {
    fn command(&self, words: &[String]) -> Command {
        let mut command = Command::new(self.program);
        command
            .env("ETCDCTL_API", "3")
            .env("ETCDCTL_ENDPOINTS", self.endpoint)
            .env_remove("PONTOONCTL_ENDPOINTS")
            .args(words)
            .stderr(Stdio::piped())
            .stdout(Stdio::piped());
        command
    }

    /// Returns the command's stdout and exit code.
    fn outcome(&self, words: &[String], input: Option<&str>) -> (String, Option<i32>) {
        let mut command = self.command(words);
        command.stdin(if input.is_some() {
            Stdio::piped()
        } else {
            Stdio::null()
        });
        let mut child = command.spawn().unwrap();
        if let (Some(mut stdin), Some(input)) = (child.stdin.take(), input) {
            // The command may exit before it has read all of its input.
            let _ = stdin.write_all(input.as_bytes());
        }
        let output = child.wait_with_output().unwrap();
        (
            String::from_utf8_lossy(&output.stdout).into_owned(),
            output.status.code(),
        )
    }

    fn stdout(&self, line: &str) -> String {
        self.outcome(&words(line), None).0
    }

    /// Deletes the keys of an earlier run and returns the base revision for this run.
    fn begin(&self) -> i64 {
        self.stdout("del '' --prefix");
        self.revision()
    }

    fn revision(&self) -> i64 {
        let printed = self.stdout("get x -w json");
        let rest = printed.split("\"revision\":").nth(1).unwrap();
        let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
        digits.parse().unwrap()
    }

    /// Runs the script and returns each command with its result.
    fn run_script(&self) -> Vec<(String, String)> {
        let base = self.begin();
        let mut known = BTreeMap::new();
        let mut results = Vec::new();
        for line in SCRIPT.lines().filter(|line| !line.is_empty()) {
            known.insert("$now", self.revision().to_string());
            let (command, input) = match line.rsplit_once(" < ") {
                Some((command, input)) if !command.ends_with("from") => (command, Some(unescaped(input))),
                _ => (line, None),
            };
            let (command, only_code) = match command.strip_prefix("! ") {
                Some(command) => (command, true),
                None => (command, false),
            };
            let mut given = words(command);
            for word in &mut given {
                if let Some(value) = known.get(word.as_str()) {
                    word.clone_from(value);
                }
            }
            let (printed, code) = self.outcome(&given, input.as_deref());
            record_ids(&printed, &mut known);
            let all_numbers = command.starts_with("endpoint");
            let printed = normalized(&printed, base, all_numbers);
            // Members are listed by ID, and IDs are random.
            let printed = if command.starts_with("member") {
                sorted(&printed)
            } else {
                printed
            };
            let printed = if only_code { String::new() } else { printed };
            results.push((line.to_string(), format!("{printed}exit {code:?}")));
        }
        results
    }

    /// Runs an interactive command. Each step writes one line and reads the given number of lines.
    fn interact(&self, command: &str, steps: &[(&str, usize)], base: i64) -> String {
        let (mut child, lines) = self.start(command);
        let mut printed = String::new();
        for (input, count) in steps {
            if let (false, Some(stdin)) = (input.is_empty(), &mut child.stdin) {
                writeln!(stdin, "{input}").unwrap();
            }
            for _ in 0..*count {
                match lines.recv_timeout(LINE_TIMEOUT) {
                    Ok(line) => printed.push_str(&format!("{line}\n")),
                    Err(_) => printed.push_str("nothing more\n"),
                }
            }
        }
        kill_and_reap(&mut child);
        normalized(&printed, base, false)
    }

    /// Starts a command and streams its output lines.
    fn start(&self, command: &str) -> (Child, Receiver<String>) {
        let mut command = self.command(&words(command));
        let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        (child, lines)
    }

    /// Runs a lock or election command. Returns its first lines, the keys that it created, and the result of
    /// interrupting it.
    fn hold(&self, command: &str, line_count: usize, name: &str) -> String {
        let (mut child, lines) = self.start(command);
        let mut printed = String::new();
        for _ in 0..line_count {
            let line = lines.recv_timeout(LINE_TIMEOUT).unwrap();
            printed.push_str(&format!("{line}\n"));
        }
        printed += &self.stdout(&format!("get {name} --prefix"));
        signal(&child, "INT");
        let status = child.wait().unwrap();
        printed += &format!("exit {:?}\n", status.code());
        printed += &self.stdout(&format!("get {name} --prefix"));
        normalized(&printed, 0, false)
    }

    /// Runs the watch, lock and election commands.
    fn run_streams(&self) -> Vec<(String, String)> {
        let base = self.begin();
        let from = base + 1;
        for line in ["put w/a 1", "put w/a 2", "del w/a", "put w/b \"x\""] {
            self.stdout(line);
        }
        let mut results = Vec::new();
        let watches = [
            ("watch w/ --prefix --rev FROM".to_string(), 12),
            ("watch w/ --prefix --rev FROM --prev-kv".to_string(), 16),
            ("watch w/a w/b --rev FROM --hex".to_string(), 9),
            ("watch w/a --rev FROM -w json".to_string(), 1),
            ("watch w/a --rev FROM -w fields --prev-kv".to_string(), 37),
            (
                "watch w/a --rev FROM -- sh -c \"env | grep ^ETCD_WATCH_ | sort\"".to_string(),
                21,
            ),
        ];
        for (command, lines) in watches {
            let command = command.replace("FROM", &from.to_string());
            let printed = self.interact(&command, &[("", lines)], base);
            results.push((command.replace(&from.to_string(), "FROM"), printed));
        }
        let watch = format!("watch w/a --rev {from}");
        let exec = format!("watch w/b --rev {from} -- echo event");
        let steps = [
            ("nonsense", 0),
            (watch.as_str(), 9),
            (exec.as_str(), 4),
            ("progress", 2),
        ];
        results.push(("watch -i".to_string(), self.interact("watch -i", &steps, base)));
        self.stdout(&format!("compaction {}", from + 1));
        let (printed, code) = self.outcome(&words(&format!("watch w/a --rev {from}")), None);
        results.push(("watch, compacted".to_string(), format!("{printed}exit {code:?}")));

        results.push(("lock".to_string(), self.hold("lock l", 1, "l")));
        let (printed, code) = self.outcome(&words("lock l -- echo held"), None);
        results.push(("lock, command".to_string(), format!("{printed}exit {code:?}")));
        results.push(("elect".to_string(), self.hold("elect e me", 2, "e")));
        results
    }
}

/// Splits a line into arguments. `''` is an empty argument, and double quotes preserve spaces.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut rest = line.trim();
    while !rest.is_empty() {
        let (word, remainder) = match rest.strip_prefix('"').and_then(|quoted| quoted.split_once('"')) {
            Some((word, remainder)) => (word, remainder),
            None => rest.split_once(' ').unwrap_or((rest, "")),
        };
        words.push(match word {
            "''" => String::new(),
            word => word.to_string(),
        });
        rest = remainder.trim_start();
    }
    words
}

fn sorted(printed: &str) -> String {
    let mut parts: Vec<&str> = printed.split(['\n', ',', '{', '}', '"', '[', ']']).collect();
    parts.sort_unstable();
    parts.join("\n")
}

fn unescaped(text: &str) -> String {
    text.replace("\\n", "\n")
}

/// Records the IDs that later commands need.
fn record_ids(printed: &str, known: &mut BTreeMap<&'static str, String>) {
    let words: Vec<&str> = printed.split_whitespace().collect();
    match words.as_slice() {
        ["lease", id, "granted", ..] => known.insert("$lease", id.to_string()),
        ["Member", id, "added", ..] => known.insert("$member", id.to_string()),
        _ => None,
    };
}

/// Removes differences between runs: revisions become relative to `base`, and IDs, times and sizes are
/// replaced.
fn normalized(printed: &str, base: i64, all_numbers: bool) -> String {
    // Debian's build of etcdctl 3.4 uses different names for oneof fields.
    let mut text = without_repeated_term(printed)
        .replace("\"ResponsePut\"", "\"response_put\"")
        .replace("\"ResponseRange\"", "\"response_range\"")
        .replace("\"ResponseDeleteRange\"", "\"response_delete_range\"");
    if all_numbers {
        while text.contains("--") || text.contains("  ") {
            text = text.replace("--", "-").replace("  ", " ");
        }
    }
    let is_word = |c: char| c.is_alphanumeric() || matches!(c, '_' | '.');
    let mut out = String::new();
    let mut name = String::new();
    let mut rest = text.as_str();
    while let Some(first) = rest.chars().next() {
        let end = rest.find(|c| is_word(c) != is_word(first)).unwrap_or(rest.len());
        let (token, remainder) = rest.split_at(end);
        rest = remainder;
        if !is_word(first) {
            out.push_str(token);
            continue;
        }
        let number: Option<i64> = token.parse().ok();
        let is_time = ["ms", "µs", "s"].iter().any(|unit| {
            token
                .strip_suffix(unit)
                .is_some_and(|number| number.parse::<f64>().is_ok())
        });
        let is_id = (11..=20).contains(&token.len()) && token.chars().all(|c| c.is_ascii_hexdigit());
        let is_revision = name.to_lowercase().ends_with("revision");
        match number {
            _ if is_id => out.push_str("ID"),
            _ if is_time => out.push_str("TIME"),
            _ if all_numbers && token.parse::<f64>().is_ok() => out.push('N'),
            Some(number) if number >= base && is_revision => out.push_str(&format!("base+{}", number - base)),
            Some(_) if ["ttl", "TTL"].contains(&name.as_str()) => out.push_str("TTL"),
            Some(number) if number >= base && name == "notify" => {
                out.push_str(&format!("base+{}", number - base))
            }
            Some(_) => out.push_str(token),
            None => {
                name = token.to_string();
                out.push_str(token);
            }
        }
    }
    // IDs are random, and one in sixteen is a digit shorter and padded with a space.
    out.replace("Member  ID", "Member ID")
}

fn compare(endpoint: &str) {
    let run_script = |program: &str| {
        let ctl = Ctl { program, endpoint };
        [ctl.run_script(), ctl.run_streams()].concat()
    };
    let theirs = run_script(require("etcdctl").to_str().unwrap());
    let links = tempfile::tempdir().unwrap();
    let link = links.path().join("etcdctl");
    std::os::unix::fs::symlink(BINARY, &link).unwrap();
    let ours = run_script(link.to_str().unwrap());
    assert_eq!(theirs.len(), ours.len());
    let differ = theirs
        .iter()
        .zip(&ours)
        .filter(|(theirs, ours)| theirs.1 != ours.1);
    let differ: Vec<String> = differ
        .map(|((line, theirs), (_, ours))| format!("$ {line}\n--- etcdctl\n{theirs}\n--- pontoon\n{ours}\n"))
        .collect();
    assert!(
        differ.is_empty(),
        "{} of {} differ:\n{}",
        differ.len(),
        ours.len(),
        differ.join("\n")
    );
}

#[test(multi_thread)]
#[ignore = "needs etcd and etcdctl"]
async fn cli_matches_etcdctl_against_etcd() {
    let etcd = Etcd::start(&Etcd::binary()).await;
    compare(&etcd.endpoint);
}

#[test(multi_thread)]
#[ignore = "needs etcdctl"]
async fn cli_matches_etcdctl_against_pontoon() {
    let cluster = Cluster::start(1).await;
    compare(&cluster.members[0].client_url);
}

/// Runs the tour script and returns its output.
fn tour(endpoint: &str) -> String {
    require("etcdctl");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/etcdctl-tour.sh");
    let output = Command::new(require("bash"))
        .arg(script)
        .arg(endpoint)
        .args(TOUR)
        .env_remove("ETCDCTL_ENDPOINTS")
        .stdin(Stdio::null())
        .output()
        .unwrap();
    // Normalize the member names of etcd and Pontoon.
    String::from_utf8_lossy(&output.stdout)
        .replace("reference", "NAME")
        .replace("n1", "NAME")
}

#[test(multi_thread)]
#[ignore = "needs etcd, etcdctl and bash"]
async fn etcdctl_tour_output_matches_etcd() {
    let cluster = Cluster::start(1).await;
    let etcd = Etcd::start(&Etcd::binary()).await;
    let theirs = tour(&etcd.endpoint);
    let ours = tour(&cluster.members[0].client_url);
    assert!(theirs.lines().count() > 300, "{theirs}");
    for (at, (theirs_line, ours_line)) in theirs.lines().zip(ours.lines()).enumerate() {
        assert_eq!(
            theirs_line, ours_line,
            "line {at} differs: etcd (left) and Pontoon\n--- etcd\n{theirs}\n--- Pontoon\n{ours}"
        );
    }
    assert_eq!(theirs.lines().count(), ours.lines().count());
}
