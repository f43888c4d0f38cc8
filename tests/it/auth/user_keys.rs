//! Public key authentication with Pontoon's CLI, with etcdctl, and with OpenSSH alone.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use ring::signature::{Ed25519KeyPair, KeyPair};
use ssh_key::public::KeyData;
use ssh_key::{Algorithm, HashAlg, LineEnding, PublicKey, Signature, SshSig};

use crate::client::calls;
use crate::support::cluster::{BINARY, Cluster, PATIENCE};
use crate::support::process::{kill_and_reap, wait_for};
use crate::support::programs::require;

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
        let path = if program == BINARY {
            BINARY.into()
        } else {
            require(program)
        };
        let mut command = Command::new(path);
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
        tokio::task::block_in_place(|| command.output()).unwrap()
    }

    /// Runs a command that must succeed and returns its stdout.
    fn stdout(&self, program: &str, args: &[&str]) -> String {
        let output = self.run(program, args);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{program} {args:?}: {errors}");
        String::from_utf8_lossy(&output.stdout).trim_end().to_string()
    }

    fn pontoon(&self, line: &str) -> String {
        self.stdout(BINARY, &line.split(' ').collect::<Vec<_>>())
    }

    /// Runs a command that must fail and returns its stderr.
    fn error(&self, line: &str) -> String {
        let output = self.run(BINARY, &line.split(' ').collect::<Vec<_>>());
        assert!(!output.status.success(), "{line} should have failed");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    fn cluster_id(&self) -> u64 {
        let status = self.pontoon("endpoint status -w json --user root:r");
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        status[0]["Status"]["header"]["cluster_id"].as_u64().unwrap()
    }

    fn make_key(&self, kind: &str, name: &str) {
        self.stdout(
            "ssh-keygen",
            &["-q", "-t", kind, "-N", "", "-C", "alice@laptop", "-f", name],
        );
    }

    /// Enables authentication. root has a password, and alice has `laptop.pub` and can read and write `a…`.
    fn enable_auth(&self) {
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

#[test(multi_thread)]
#[ignore = "gate"]
async fn login_proof_is_single_use_and_fails_after_key_revocation() {
    let cluster = Cluster::start_with(3, &["--bcrypt-cost", "4"]).await;
    let shell = Shell::new(&cluster);
    // The CLI signs with ssh-keygen, so this test signs the proofs itself.
    let key = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
    let public = KeyData::Ed25519(key.public_key().as_ref().try_into().unwrap());
    let line = PublicKey::new(public.clone(), "alice@laptop")
        .to_openssh()
        .unwrap();
    std::fs::write(shell.dir.join("laptop.pub"), line).unwrap();
    shell.enable_auth();
    let cluster_id = shell.cluster_id();
    let signed_login = |age_secs: i64| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let time = now.as_micros() as i64 - age_secs * 1_000_000;
        let statement = format!("pontoon login\ncluster {cluster_id:x}\nuser alice\ntime {time}\n");
        let data = SshSig::signed_data("pontoon-login", HashAlg::Sha512, statement.as_bytes()).unwrap();
        let signature = Signature::new(Algorithm::Ed25519, key.sign(&data).as_ref()).unwrap();
        let signature = SshSig::new(public.clone(), "pontoon-login", HashAlg::Sha512, signature).unwrap();
        let armored = signature.to_pem(LineEnding::LF).unwrap();
        let base64: String = armored.lines().filter(|line| !line.starts_with('-')).collect();
        format!("--user alice --password pontoon-login:{time}:{base64}")
    };

    let error = shell.error(&format!("get a1 {}", signed_login(61)));
    assert!(error.contains("within the last minute"), "{error}");
    let put = format!("put a1 one {}", signed_login(0));
    assert_eq!(shell.pontoon(&put), "OK");
    let before = calls(&cluster, 0, "Authenticate").await;
    let error = shell.error(&format!("{put} --endpoints {}", cluster.members[0].client_url));
    assert!(error.contains("was signed before the last one"), "{error}");
    // The client cannot sign this proof again, so a retry would only delay the error.
    assert_eq!(calls(&cluster, 0, "Authenticate").await, before + 1);

    let fingerprint = public.fingerprint(HashAlg::Sha256);
    let listed = shell.pontoon("user list-keys alice --user root:r");
    assert_eq!(listed, format!("{fingerprint} alice@laptop (ssh-ed25519)"));
    shell.pontoon(&format!("user revoke-key alice {fingerprint} --user root:r"));
    let error = shell.error(&format!("get a1 {}", signed_login(0)));
    assert!(error.contains("authentication failed"), "{error}");
}

#[test(multi_thread)]
#[ignore = "needs OpenSSH and etcdctl"]
async fn public_key_authenticates_instead_of_a_password() {
    let cluster = Cluster::start_with(3, &["--bcrypt-cost", "4"]).await;
    let mut shell = Shell::new(&cluster);
    shell.make_key("ed25519", "laptop");
    shell.enable_auth();
    assert_eq!(shell.pontoon("put a1 one --user alice --identity laptop"), "OK");
    assert!(
        shell
            .error("put z one --user alice --identity laptop")
            .contains("permission denied")
    );
    shell.make_key("ed25519", "strangers");
    let refused = shell.error("get a1 --user alice --identity strangers");
    assert!(refused.contains("authentication failed"), "{refused}");
    assert!(
        shell
            .error("get a1 --user alice:")
            .contains("authentication failed")
    );

    // root adds an ECDSA key. RSA keys are not supported.
    shell.make_key("ecdsa", "token");
    shell.make_key("rsa", "old");
    shell.pontoon("user add-key alice token.pub --user root:r");
    assert!(
        shell
            .error("user add-key alice old.pub --user root:r")
            .contains("not an Ed25519")
    );
    assert!(
        shell
            .error("user add-key alice token.pub --user alice --identity laptop")
            .contains("denied")
    );
    let listed = shell.pontoon("user list-keys alice --user alice --identity token");
    let fingerprint = |name: &str| {
        let line = shell.stdout("ssh-keygen", &["-l", "-f", &format!("{name}.pub")]);
        line.split(' ').nth(1).unwrap().to_string()
    };
    let laptop = fingerprint("laptop");
    let token = fingerprint("token");
    assert_eq!(
        listed,
        format!("{laptop} alice@laptop (ssh-ed25519)\n{token} alice@laptop (ecdsa-sha2-nistp256)")
    );

    check_agent_signing(&mut shell);
    check_proof_replay(&shell);
    check_manual_proof(&shell).await;

    shell.pontoon(&format!("user revoke-key alice {laptop} --user root:r"));
    assert!(
        shell
            .error("get a1 --user alice --identity laptop")
            .contains("authentication failed")
    );
    assert_eq!(
        shell.pontoon("get a1 --user alice --identity token --print-value-only"),
        "one"
    );
}

/// ssh-agent signs, and the identity file holds only the public key.
fn check_agent_signing(shell: &mut Shell) {
    let socket = shell.dir.join("agent");
    let agent = Command::new(require("ssh-agent"))
        .args(["-D", "-a"])
        .arg(&socket)
        .stdout(Stdio::null())
        .spawn();
    let mut agent = agent.unwrap();
    let deadline = std::time::Instant::now() + PATIENCE;
    while !socket.exists() {
        assert!(std::time::Instant::now() < deadline, "ssh-agent does not listen");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    shell.agent = Some(socket);
    shell.stdout("ssh-add", &["-q", "laptop"]);
    std::fs::create_dir(shell.dir.join("public")).unwrap();
    std::fs::copy(shell.dir.join("laptop.pub"), shell.dir.join("public/laptop.pub")).unwrap();
    let got = shell.pontoon("get a1 --user alice --identity public/laptop.pub --print-value-only");
    kill_and_reap(&mut agent);
    shell.agent = None;
    assert_eq!(got, "one");
}

/// A login proof is valid only once in the whole cluster, and only for a minute.
fn check_proof_replay(shell: &Shell) {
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
        let stderr = String::from_utf8_lossy(&again.stderr).into_owned();
        assert!(
            !again.status.success() && stderr.contains("was signed before the last one"),
            "{stderr}"
        );
    }
}

/// Follows docs/reference/login-proof.md manually, and logs in with etcdctl.
async fn check_manual_proof(shell: &Shell) {
    let cluster = shell.cluster_id();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros();
    let prove = |user: &str, time: u128| {
        let script = format!(
            "printf 'pontoon login\\ncluster {cluster:x}\\nuser {user}\\ntime {time}\\n' \
             | ssh-keygen -q -Y sign -n pontoon-login -f laptop | grep -v SIGNATURE | tr -d '\\n'"
        );
        format!("pontoon-login:{time}:{}", shell.stdout("sh", &["-c", &script]))
    };
    let log_in = |program: &str, proof: &str| {
        shell.run(program, &["get", "a1", "--user", "alice", "--password", proof])
    };
    let stderr = |output: &Output| String::from_utf8_lossy(&output.stderr).into_owned();
    let old = log_in(BINARY, &prove("alice", now - 61_000_000));
    assert!(
        stderr(&old).contains("within the last minute"),
        "{}",
        stderr(&old)
    );
    let for_another = log_in(BINARY, &prove("root", now));
    assert!(
        stderr(&for_another).contains("authentication failed"),
        "{}",
        stderr(&for_another)
    );

    let proof = prove("alice", now + 1_000_000);
    let got = log_in("etcdctl", &proof);
    assert_eq!(
        String::from_utf8_lossy(&got.stdout),
        "a1\none\n",
        "{}",
        stderr(&got)
    );
}

/// Many commands log in concurrently with the same key, and deleting the user deletes the key.
#[test(multi_thread)]
#[ignore = "needs ssh-keygen"]
async fn one_key_serves_concurrent_logins() {
    let cluster = Cluster::start_with(1, &["--bcrypt-cost", "4"]).await;
    let shell = Shell::new(&cluster);
    shell.make_key("ed25519", "laptop");
    shell.enable_auth();
    std::thread::scope(|scope| {
        let put = |at: usize| shell.pontoon(&format!("put a{at} x --user alice --identity laptop"));
        let running: Vec<_> = (0..8).map(|at| scope.spawn(move || put(at))).collect();
        for put in running {
            assert_eq!(put.join().unwrap(), "OK");
        }
    });
    shell.pontoon("user delete alice --user root:r");
    shell.pontoon("user add alice:secret --user root:r");
    assert!(
        shell
            .error("get a1 --user alice --identity laptop")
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
