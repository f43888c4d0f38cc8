//! Public key authentication with Pontoon's CLI, with etcdctl, and with OpenSSH alone.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::process::{kill_and_reap, wait_for};

/// Runs commands against one cluster, with key files in the cluster's directory.
struct Shell {
    endpoints: String,
    dir: PathBuf,
    /// The socket of ssh-agent, if it is running.
    agent: Option<PathBuf>,
}

impl Shell {
    fn new(cluster: &Cluster) -> Shell {
        let endpoints: Vec<&str> = cluster.members.iter().map(|member| &*member.client_url).collect();
        Shell {
            endpoints: endpoints.join(","),
            dir: cluster.dir().to_path_buf(),
            agent: None,
        }
    }

    fn run(&self, program: &str, args: &[&str]) -> Output {
        let mut command = Command::new(program);
        command
            .args(args)
            .current_dir(&self.dir)
            .env("HOME", &self.dir)
            .env("ETCDCTL_API", "3")
            .env("ETCDCTL_ENDPOINTS", &self.endpoints)
            .env_remove("SSH_AUTH_SOCK")
            .env_remove("PONTOONCTL_ENDPOINTS")
            .stdin(Stdio::null());
        if let Some(agent) = &self.agent {
            command.env("SSH_AUTH_SOCK", agent);
        }
        tokio::task::block_in_place(|| command.output()).expect("it is installed")
    }

    /// Runs a command that must succeed and returns its stdout.
    fn says(&self, program: &str, args: &[&str]) -> String {
        let output = self.run(program, args);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{program} {args:?}: {errors}");
        String::from_utf8_lossy(&output.stdout).trim_end().to_string()
    }

    fn pontoon(&self, line: &str) -> String {
        self.says(BINARY, &line.split(' ').collect::<Vec<_>>())
    }

    /// Runs a command that must fail and returns its stderr.
    fn refusal(&self, line: &str) -> String {
        let output = self.run(BINARY, &line.split(' ').collect::<Vec<_>>());
        assert!(!output.status.success(), "{line} succeeds");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    fn make_key(&self, kind: &str, name: &str) {
        self.says(
            "ssh-keygen",
            &["-q", "-t", kind, "-N", "", "-C", "alice@laptop", "-f", name],
        );
    }

    /// Enables authentication. root has a password, and alice has a key and can read and write `a…`.
    fn guard(&self) {
        self.make_key("ed25519", "laptop");
        for line in [
            "user add root:r",
            "user grant-role root root",
            "role add app",
            "role grant-permission app readwrite a --prefix",
            "user add alice --key laptop.pub",
            "user grant-role alice app",
            "auth enable",
        ] {
            self.pontoon(line);
        }
    }
}

/// Returns whether OpenSSH is installed.
fn has_openssh() -> bool {
    let found = Path::new("/usr/bin/ssh-keygen").exists();
    if !found {
        println!("skipped: no ssh-keygen on this machine");
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn public_key_authenticates_instead_of_a_password() {
    if !has_openssh() {
        return;
    }
    let cluster = Cluster::start_with(3, &["--bcrypt-cost", "4"]).await;
    let mut shell = Shell::new(&cluster);
    shell.guard();
    assert_eq!(shell.pontoon("put a1 one --user alice --identity laptop"), "OK");
    assert!(
        shell
            .refusal("put z one --user alice --identity laptop")
            .contains("permission denied")
    );
    shell.make_key("ed25519", "strangers");
    let refused = shell.refusal("get a1 --user alice --identity strangers");
    assert!(refused.contains("authentication failed"), "{refused}");
    assert!(
        shell
            .refusal("get a1 --user alice:")
            .contains("authentication failed")
    );

    // root adds an ECDSA key. RSA keys are not supported.
    shell.make_key("ecdsa", "token");
    shell.make_key("rsa", "old");
    shell.pontoon("user add-key alice token.pub --user root:r");
    assert!(
        shell
            .refusal("user add-key alice old.pub --user root:r")
            .contains("not an Ed25519")
    );
    assert!(
        shell
            .refusal("user add-key alice token.pub --user alice --identity laptop")
            .contains("denied")
    );
    let listed = shell.pontoon("user list-keys alice --user alice --identity token");
    let fingerprint = |name: &str| {
        let line = shell.says("ssh-keygen", &["-l", "-f", &format!("{name}.pub")]);
        line.split(' ').nth(1).expect("a fingerprint").to_string()
    };
    let laptop = fingerprint("laptop");
    let token = fingerprint("token");
    assert_eq!(
        listed,
        format!("{laptop} alice@laptop (ssh-ed25519)\n{token} alice@laptop (ecdsa-sha2-nistp256)")
    );

    the_agent_signs(&mut shell);
    a_proof_counts_once(&shell);
    openssh_alone_is_enough(&shell).await;

    shell.pontoon(&format!("user revoke-key alice {laptop} --user root:r"));
    assert!(
        shell
            .refusal("get a1 --user alice --identity laptop")
            .contains("authentication failed")
    );
    assert_eq!(
        shell.pontoon("get a1 --user alice --identity token --print-value-only"),
        "one"
    );
}

/// ssh-agent signs, and the identity file holds only the public key.
fn the_agent_signs(shell: &mut Shell) {
    let socket = shell.dir.join("agent");
    let agent = Command::new("ssh-agent")
        .args(["-D", "-a"])
        .arg(&socket)
        .stdout(Stdio::null())
        .spawn();
    let mut agent = agent.expect("ssh-agent comes with ssh-keygen");
    let deadline = std::time::Instant::now() + PATIENCE;
    while !socket.exists() {
        assert!(std::time::Instant::now() < deadline, "ssh-agent does not listen");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    shell.agent = Some(socket);
    shell.says("ssh-add", &["-q", "laptop"]);
    std::fs::create_dir(shell.dir.join("public")).expect("a directory");
    std::fs::copy(shell.dir.join("laptop.pub"), shell.dir.join("public/laptop.pub")).expect("copied");
    let got = shell.pontoon("get a1 --user alice --identity public/laptop.pub --print-value-only");
    kill_and_reap(&mut agent);
    shell.agent = None;
    assert_eq!(got, "one");
}

/// A login proof is valid only once in the whole cluster, and only for a minute.
fn a_proof_counts_once(shell: &Shell) {
    let proof = shell.pontoon("login-proof alice --identity laptop");
    let get = |endpoint: &str| {
        let login = ["--user", "alice", "--password", &proof];
        shell.run(
            BINARY,
            &[&["get", "a1", "--endpoints", endpoint], &login[..]].concat(),
        )
    };
    let endpoints: Vec<&str> = shell.endpoints.split(',').collect();
    assert!(get(endpoints[0]).status.success());
    for endpoint in endpoints {
        let again = get(endpoint);
        let said = String::from_utf8_lossy(&again.stderr).into_owned();
        assert!(
            !again.status.success() && said.contains("was signed before the last one"),
            "{said}"
        );
    }
}

/// Follows docs/reference/login-proof.md manually, and logs in with etcdctl if it is installed.
async fn openssh_alone_is_enough(shell: &Shell) {
    let status = shell.pontoon("endpoint status -w json --user root:r");
    let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
    let cluster = status[0]["Status"]["header"]["cluster_id"]
        .as_u64()
        .expect("an id");
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("after 1970")
        .as_micros();
    let prove = |user: &str, time: u128| {
        let script = format!(
            "printf 'pontoon login\\ncluster {cluster:x}\\nuser {user}\\ntime {time}\\n' \
             | ssh-keygen -q -Y sign -n pontoon-login -f laptop | grep -v SIGNATURE | tr -d '\\n'"
        );
        format!("pontoon-login:{time}:{}", shell.says("sh", &["-c", &script]))
    };
    let log_in = |program: &str, proof: &str| {
        shell.run(program, &["get", "a1", "--user", "alice", "--password", proof])
    };
    let said = |output: &Output| String::from_utf8_lossy(&output.stderr).into_owned();
    let old = log_in(BINARY, &prove("alice", now - 61_000_000));
    assert!(said(&old).contains("within the last minute"), "{}", said(&old));
    let for_another = log_in(BINARY, &prove("root", now));
    assert!(
        said(&for_another).contains("authentication failed"),
        "{}",
        said(&for_another)
    );
    let program = if Path::new("/usr/bin/etcdctl").exists() {
        "etcdctl"
    } else {
        BINARY
    };
    let proof = prove("alice", now + 1_000_000);
    let got = log_in(program, &proof);
    assert_eq!(
        String::from_utf8_lossy(&got.stdout),
        "a1\none\n",
        "{}",
        said(&got)
    );
}

/// Many commands log in concurrently with the same key, and deleting the user deletes the key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_key_serves_concurrent_logins() {
    if !has_openssh() {
        return;
    }
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let shell = Shell::new(&cluster);
    shell.guard();
    std::thread::scope(|scope| {
        let put = |at: usize| shell.pontoon(&format!("put a{at} x --user alice --identity laptop"));
        let running: Vec<_> = (0..8).map(|at| scope.spawn(move || put(at))).collect();
        for put in running {
            assert_eq!(put.join().expect("no panic"), "OK");
        }
    });
    shell.pontoon("user delete alice --user root:r");
    shell.pontoon("user add alice:secret --user root:r");
    assert!(
        shell
            .refusal("get a1 --user alice --identity laptop")
            .contains("authentication failed")
    );
    assert_eq!(shell.pontoon("user list-keys alice --user root:r"), "");
    wait_for(PATIENCE, "a login by password", || async {
        shell
            .run(BINARY, &["user", "get", "alice", "--user", "alice:secret"])
            .status
            .success()
            .then_some(())
    })
    .await;
}
