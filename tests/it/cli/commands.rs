//! The command line as users and scripts see it: Pontoon's own subcommands, errors and failover.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use crate::support::cluster::{BINARY, Cluster};
use crate::support::http::get;
use crate::support::process::{free_port, kill_and_reap, signal, wait_for};
use crate::support::proxy::Link;

/// Timeout for waiting on a condition.
const PATIENCE: Duration = Duration::from_secs(30);

struct Pontoon {
    endpoints: String,
}

impl Pontoon {
    fn of(cluster: &Cluster) -> Pontoon {
        let endpoints: Vec<&str> = cluster
            .members
            .iter()
            .map(|member| member.client_url.as_str())
            .collect();
        Pontoon {
            endpoints: endpoints.join(","),
        }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(BINARY);
        command
            .env("PONTOONCTL_ENDPOINTS", &self.endpoints)
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    fn output(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    fn stdout(&self, args: &[&str]) -> String {
        let output = self.output(args);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{args:?}: {errors}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn code(&self, args: &[&str]) -> Option<i32> {
        self.output(args).status.code()
    }

    /// Starts a long-running command and streams its output lines.
    fn start(&self, args: &[&str]) -> Running {
        let mut child = self.command(args).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        Running { child, lines }
    }

    fn wait_for(&self, args: &[&str], expected: &str) {
        assert!(
            eventually(|| self.stdout(args) == expected),
            "{args:?} never printed {expected:?}"
        );
    }
}

/// Retries until the condition holds or `PATIENCE` elapses.
fn eventually(mut condition: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    while start.elapsed() < PATIENCE {
        if condition() {
            return true;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    false
}

struct Running {
    child: Child,
    lines: Receiver<String>,
}

impl Running {
    fn line(&self) -> String {
        self.lines.recv_timeout(PATIENCE).unwrap()
    }

    fn lines(&self, count: usize) -> Vec<String> {
        (0..count).map(|_| self.line()).collect()
    }

    /// Sends SIGINT and returns the exit code.
    fn interrupt(mut self) -> Option<i32> {
        signal(&self.child, "INT");
        self.child.wait().unwrap().code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        kill_and_reap(&mut self.child);
    }
}

/// Kubespray runs this command before every restart.
#[test]
fn v2_backup_succeeds_and_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let backup = |api: &str, flags: &[&str]| {
        let output = Command::new(BINARY)
            .args([
                "etcdctl",
                "--debug",
                "backup",
                "-data-dir",
                "data",
                "--backup-dir",
                "backup",
            ])
            .args(flags)
            .env("ETCDCTL_API", api)
            .current_dir(dir.path())
            .output()
            .unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    for flags in [
        &[][..],
        &["--wal-dir=wal", "--backup-wal-dir=copy", "--with-v3=false"],
    ] {
        let (code, text) = backup("2", flags);
        assert_eq!(code, Some(0), "{text}");
        assert!(
            text.contains("no v2 data") && text.contains("snapshot save"),
            "{text}"
        );
    }
    let (code, text) = backup("2", &["--with-v3"]);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("snapshot save"), "{text}");
    assert_eq!(backup("3", &[]).0, Some(1));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn usage_and_connection_errors_have_distinct_exit_codes() {
    let unreachable = Pontoon {
        endpoints: format!("127.0.0.1:{}", free_port()),
    };
    let output = unreachable.output(&["get", "a"]);
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{text}");
    assert!(
        text.contains(&unreachable.endpoints) && text.contains("Connection refused"),
        "{text}"
    );
    assert!(text.contains("pontoon explain unreachable"), "no hint: {text}");
    assert!(output.stdout.is_empty());

    let codes = [
        (&["get"][..], 128),
        (&["get", "a", "--prefx"][..], 128),
        (&["fetch"][..], 128),
        (&["exists", "a"][..], 2),
        (&["get", "a", "-w", "xml"][..], 4),
        (&["get", "a", "--endpoints", "https://127.0.0.1:1"][..], 2),
        (&["get", "a", "--cacert", "ca.pem"][..], 6),
        (&["get", "a", "--insecure-transport=false"][..], 2),
        (
            &[
                "get",
                "a",
                "-d",
                "example.com",
                "--discovery-nameserver",
                "127.0.0.1:1",
            ][..],
            2,
        ),
        (
            &["get", "a", "-d", "example.com", "--discovery-nameserver", "dns"][..],
            128,
        ),
        (&["get", "a", "--command-timeout", "soon"][..], 128),
        (
            &["version", "--insecure-transport", "--insecure-discovery=true"][..],
            0,
        ),
    ];
    for (args, code) in codes {
        let output = unreachable.output(args);
        assert_eq!(output.status.code(), Some(code), "{args:?}");
        assert_eq!(output.stderr.is_empty(), code == 0, "{args:?}");
    }
    // etcdctl's environment variables apply too. Command-line flags take precedence.
    let refused = unreachable
        .command(&["get", "a"])
        .env("ETCDCTL_CACERT", "ca.pem")
        .output();
    assert_eq!(refused.unwrap().status.code(), Some(6));
}

#[test]
#[ignore = "gate"]
fn serve_accepts_etcd_command_lines() {
    let serve = |args: &[&str], environment: &[(&str, &str)]| {
        let output = Command::new(BINARY)
            .arg("serve")
            .args(args)
            .env_clear()
            .envs(environment.iter().copied())
            .output()
            .unwrap();
        let both = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8_lossy(&both).into_owned())
    };
    for version in ["--version", "-version", "-version=true"] {
        let (code, text) = serve(&[version], &[]);
        assert_eq!(code, Some(0));
        assert!(text.contains("etcd Version: 3.5."), "{text}");
    }
    let go = [
        "-name=a",
        "-name",
        "b",
        "-listen-client-urls=http://127.0.0.1:1",
        "--strict-reconfig-check=false",
        "-experimental-max-learners",
        "2",
        "-print-config",
    ];
    let (code, text) = serve(&go, &[]);
    assert_eq!(code, Some(0), "{text}");
    let printed = |name: &str, value: &str| {
        text.lines()
            .any(|line| line.starts_with(&format!("{name} ")) && line.contains(&format!("{value:?}")))
    };
    for (name, value) in [
        ("name", "b"),
        ("listen-client-urls", "http://127.0.0.1:1"),
        ("strict-reconfig-check", "false"),
        ("max-learners", "2"),
    ] {
        assert!(printed(name, value), "{name} in {text}");
    }
    let (code, text) = serve(&["-nam=a"], &[]);
    assert_eq!(code, Some(128), "{text}");
    // At startup, a member logs the names of unknown variables but not their values.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", taken.local_addr().unwrap());
    let (code, text) = serve(
        &["-listen-client-urls", &url],
        &[("ETCD_ROOT_PASSWORD", "secret"), ("ETCDCTL_API", "3")],
    );
    assert_eq!(code, Some(1), "{text}");
    assert!(
        text.contains("environment variable ETCD_ROOT_PASSWORD: unknown setting"),
        "{text}"
    );
    assert!(
        !text.contains("secret") && !text.contains("ETCDCTL_API"),
        "{text}"
    );
}

#[test]
#[ignore = "gate"]
fn every_subcommand_has_help_completion_and_man_page() {
    let pontoon = Pontoon {
        endpoints: String::new(),
    };
    let help = pontoon.stdout(&["--help"]);
    let subcommands = help.lines().skip_while(|line| !line.starts_with("Usage:"));
    let subcommands: Vec<&str> = subcommands
        .take_while(|line| *line != "Options:")
        .filter(|line| line.starts_with("  ") && !line.starts_with("   "))
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    assert!(
        subcommands.len() > 25 && subcommands.contains(&"make-mirror"),
        "{subcommands:?}"
    );
    let dir = tempfile::tempdir().unwrap();
    let man = dir.path().join("man").display().to_string();
    pontoon.stdout(&["man", &man]);
    let bash = pontoon.stdout(&["completion", "bash"]);
    for subcommand in subcommands {
        let help = pontoon.stdout(&[subcommand, "--help"]);
        assert!(help.contains("Usage: pontoon"), "{subcommand}: {help}");
        assert!(
            bash.contains(&format!("pontoon__{}", subcommand.replace('-', "__")))
                || bash.contains(subcommand),
            "{subcommand}"
        );
        assert!(
            Path::new(&man).join(format!("pontoon-{subcommand}.1")).is_file(),
            "{subcommand}"
        );
    }
    assert!(pontoon.stdout(&["man"]).contains(".TH pontoon 1"));
    for shell in ["zsh", "fish", "elvish", "powershell"] {
        assert!(
            pontoon.stdout(&["completion", shell]).contains("move-leader"),
            "{shell}"
        );
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn extensions_to_etcdctl_work() {
    let cluster = Cluster::start(1).await;
    let pontoon = Pontoon::of(&cluster);
    for (key, value) in [
        ("app/db/host", "a"),
        ("app/db/port", "1"),
        ("app/name", "x"),
        ("app", "y"),
        ("b", "z"),
    ] {
        pontoon.stdout(&["put", key, value]);
    }
    assert_eq!(pontoon.stdout(&["ls"]), "app\napp/\nb\n");
    assert_eq!(pontoon.stdout(&["ls", "app/"]), "app/db/\napp/name\n");
    assert_eq!(pontoon.stdout(&["ls", "none"]), "");
    let tree = "app/\n├── db/\n│   ├── host\n│   └── port\n└── name\n";
    assert_eq!(pontoon.stdout(&["tree", "app/"]), tree);
    assert_eq!(
        pontoon.stdout(&["tree", "app/", "--depth", "1"]),
        "app/\n├── db/\n└── name\n"
    );
    assert_eq!(pontoon.code(&["tree", "--limit", "3"]), Some(1));
    assert_eq!(
        [pontoon.code(&["exists", "b"]), pontoon.code(&["exists", "c"])],
        [Some(0), Some(1)]
    );
    assert_eq!(pontoon.stdout(&["get", "--fail", "b"]), "b\nz\n");
    assert_eq!(
        [pontoon.code(&["get", "--fail", "c"]), pontoon.code(&["get", "c"])],
        [Some(1), Some(0)]
    );
    assert_eq!(
        pontoon.stdout(&["get", "app/", "--prefix", "--count-only"]),
        "3\n"
    );

    // More keys under one prefix than fit in a single page.
    let ops: String = (0..100).map(|at| format!("put many/{at:03}/x y\n")).collect();
    let script = format!("\n{ops}\n\n");
    let file = cluster.dir().join("txn");
    std::fs::write(&file, script).unwrap();
    let stdin = std::fs::File::open(&file).unwrap();
    let done = pontoon.command(&["txn"]).stdin(stdin).output().unwrap();
    assert!(done.status.success());
    assert_eq!(pontoon.stdout(&["ls", "many/"]).lines().count(), 100);

    // A closed pipe ends the command silently.
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let output = pontoon
        .command(&["get", "", "--prefix"])
        .stdout(writer)
        .output()
        .unwrap();
    assert_eq!((output.status.code(), output.stderr.len()), (Some(141), 0));

    // Invoked as `etcdctl`, with etcdctl's environment variables.
    let link = cluster.dir().join("etcdctl");
    symlink(BINARY, &link).unwrap();
    let etcdctl = |args: &[&str]| {
        let mut command = Command::new(&link);
        command
            .env("ETCDCTL_ENDPOINTS", &pontoon.endpoints)
            .env("ETCDCTL_API", "3");
        command
            .env("ETCDCTL_WRITE_OUT", "json")
            .args(args)
            .output()
            .unwrap()
    };
    assert!(String::from_utf8_lossy(&etcdctl(&["get", "b"]).stdout).starts_with("{\"header\":"));
    assert!(String::from_utf8_lossy(&etcdctl(&["version"]).stdout).starts_with("etcdctl version: 3."));
    assert!(
        !etcdctl(&["serve"]).status.success(),
        "etcdctl must not have a serve subcommand"
    );

    // A short load test.
    let output = pontoon.output(&["check", "perf", "--duration", "1s", "--auto-compact"]);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        text.contains("Throughput") && text.contains("Compacted with revision"),
        "{text}"
    );
    assert_eq!(pontoon.stdout(&["get", "/pontoon-check-perf/", "--prefix"]), "");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn watch_and_mirror_fail_over_to_another_member() {
    let mut cluster = Cluster::start(3).await;
    let pontoon = Pontoon::of(&cluster);
    pontoon.stdout(&["put", "from/0", "0"]);
    let watch = pontoon.start(&["watch", "from/", "--prefix", "--rev", "1"]);
    let endpoints = pontoon.endpoints.clone();
    let mirror = pontoon.start(&[
        "make-mirror",
        "--prefix",
        "from/",
        "--dest-prefix",
        "to/",
        &endpoints,
    ]);
    pontoon.stdout(&["put", "from/1", "1"]);
    assert_eq!(watch.lines(6), ["PUT", "from/0", "0", "PUT", "from/1", "1"]);
    pontoon.wait_for(&["get", "to/", "--prefix"], "to/0\n0\nto/1\n1\n");

    // Both commands are connected to the first endpoint.
    cluster.kill(0);
    let others = Pontoon {
        endpoints: endpoints.split_once(',').unwrap().1.to_string(),
    };
    for at in 2..6 {
        let key = format!("from/{at}");
        let value = at.to_string();
        // The outcome of a put is unknown while there is no leader, so a retry may produce a second event.
        let put = || others.code(&["put", &key, &value]) == Some(0);
        assert!(eventually(put), "{key} can't be put");
        loop {
            let event = watch.lines(3);
            assert_eq!(event[0], "PUT");
            if event[1..] == [key.clone(), value.clone()] {
                break;
            }
        }
    }
    others.stdout(&["del", "from/5"]);
    // The last put may have been applied twice.
    let rest = std::iter::repeat_with(|| watch.lines(3)).find(|event| event[0] == "DELETE");
    assert_eq!(rest.map(|event| event[1].clone()).as_deref(), Some("from/5"));
    others.wait_for(
        &["get", "to/", "--prefix", "--keys-only"],
        "to/0\n\nto/1\n\nto/2\n\nto/3\n\nto/4\n\n",
    );
    drop(mirror);
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn lock_is_released_however_its_holder_exits() {
    let cluster = Cluster::start(1).await;
    let pontoon = Pontoon::of(&cluster);
    let first = pontoon.start(&["lock", "l", "--ttl", "60"]);
    assert!(first.line().starts_with("l/"));
    // The second command gets the lock long before the first one's lease would expire.
    let second = pontoon.start(&[
        "lock",
        "l",
        "--ttl",
        "60",
        "sh",
        "-c",
        "echo $ETCD_LOCK_KEY $ETCD_LOCK_REV; sleep 600",
    ]);
    assert_eq!(first.interrupt(), Some(0));
    let line = second.line();
    let (key, revision) = line.split_once(' ').unwrap();
    assert!(key.starts_with("l/") && revision.parse::<i64>().is_ok(), "{line}");
    // The child command is terminated, and `lock` exits with its status.
    assert_eq!(second.interrupt(), Some(128 + 15));
    assert_eq!(pontoon.stdout(&["get", "l", "--prefix"]), "");
    let holder = pontoon.start(&["lock", "l", "--ttl", "60"]);
    assert!(holder.line().starts_with("l/"));
    let waiter = pontoon.start(&["elect", "l", "--", "me too"]);
    let queued = || pontoon.stdout(&["get", "l", "--prefix", "--count-only"]) == "2\n";
    assert!(eventually(queued), "the candidate is not queued");
    assert_eq!([waiter.interrupt(), holder.interrupt()], [Some(1), Some(0)]);
    assert_eq!(pontoon.stdout(&["get", "l", "--prefix"]), "");
    assert_eq!(pontoon.code(&["lock", "l", "--", "sh", "-c", "exit 7"]), Some(7));
    assert_eq!(pontoon.code(&["lock", "l", "--", "no-such-command"]), Some(1));
    assert_eq!(pontoon.stdout(&["lease", "list"]), "found 0 leases\n");

    let leader = pontoon.start(&["elect", "e", "one"]);
    assert_eq!(leader.lines(2)[1], "one");
    let observer = pontoon.start(&["elect", "-l", "e"]);
    assert_eq!(observer.lines(2)[1], "one");
    let next = pontoon.start(&["elect", "e", "two"]);
    assert_eq!(leader.interrupt(), Some(0));
    assert_eq!(next.lines(2)[1], "two");
    assert_eq!(observer.lines(2)[1], "two");
    assert_eq!([next.interrupt(), observer.interrupt()], [Some(0), Some(0)]);
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn lock_survives_a_paused_member_and_reports_lease_loss() {
    let cluster = Cluster::start(3).await;
    let follower = cluster.follower().await;
    let mut via_paused = Pontoon::of(&cluster);
    let mut others = Pontoon::of(&cluster);
    let urls: Vec<&str> = (0..3)
        .map(|at| &*cluster.members[(follower + at) % 3].client_url)
        .collect();
    via_paused.endpoints = urls.join(",");
    others.endpoints = urls[1..].join(",");
    let work = "trap 'exit 0' TERM; echo held; while :; do sleep 0.1; done";
    let holder = via_paused.start(&["lock", "l", "--ttl", "6", "sh", "-c", work]);
    assert_eq!(holder.line(), "held");
    cluster.pause(follower);
    let leases = others.stdout(&["lease", "list"]);
    let lease = leases.lines().nth(1).unwrap();
    let remaining = || {
        let response = others.stdout(&["lease", "timetolive", lease, "-w", "json"]);
        let response: serde_json::Value = serde_json::from_str(&response).unwrap();
        response["ttl"].as_i64().unwrap()
    };
    let mut last = remaining();
    let is_renewed = || std::mem::replace(&mut last, remaining()) < last;
    assert!(eventually(is_renewed), "the lease is not renewed");
    others.stdout(&["lease", "revoke", lease]);
    let mut holder = holder;
    let status = holder.child.wait().unwrap();
    assert_eq!(
        status.code(),
        Some(1),
        "losing the lock is a failure, even if the command succeeds"
    );
    cluster.resume(follower);
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn authentication_fails_over_to_another_member() {
    let cluster = Cluster::start_with(3, &["--bcrypt-cost", "4"]).await;
    let follower = cluster.follower().await;
    let mut pontoon = Pontoon::of(&cluster);
    let first = &cluster.members[follower].client_url;
    pontoon.endpoints = format!("{first},{}", pontoon.endpoints);
    pontoon.stdout(&["put", "k", "v"]);
    pontoon.stdout(&["user", "add", "root:r"]);
    pontoon.stdout(&["user", "grant-role", "root", "root"]);
    pontoon.stdout(&["auth", "enable"]);
    // The member still responds, but has no leader.
    cluster.set_link(follower, Link::Cut);
    wait_for(PATIENCE, "the member to lose its leader", || async {
        (get(first, "/health").await.status == 503).then_some(())
    })
    .await;
    assert_ne!(
        pontoon.code(&["get", "k", "--user", "root:r", "--endpoints", first]),
        Some(0)
    );
    assert_eq!(pontoon.stdout(&["get", "k", "--user", "root:r"]), "k\nv\n");
}

#[test(multi_thread)]
#[ignore = "timing"]
async fn interrupted_check_leaves_no_keys() {
    let cluster = Cluster::start(1).await;
    let pontoon = Pontoon::of(&cluster);
    for (args, prefix) in [
        (&["check", "perf"][..], "/pontoon-check-perf/"),
        (
            &["check", "datascale", "--load", "l"],
            "/pontoon-check-datascale/",
        ),
    ] {
        let mut child = pontoon.command(args).spawn().unwrap();
        let count = || pontoon.stdout(&["get", "--prefix", prefix, "--count-only", "-w", "fields"]);
        wait_for(PATIENCE, "the check to write keys", || async {
            (!count().contains("\"Count\" : 0")).then_some(())
        })
        .await;
        signal(&child, "INT");
        let status = tokio::task::block_in_place(|| child.wait().unwrap());
        assert_eq!(status.code(), Some(5), "{args:?}");
        assert!(count().contains("\"Count\" : 0"), "{args:?}: {}", count());
    }
}
