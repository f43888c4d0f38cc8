//! The TLS options of the command line.

use std::process::Command;

use tempfile::TempDir;

use crate::support::cluster::{BINARY, machine};
use crate::support::tls::{Addresses, Authority, flags_of, let_in, text};

#[test(multi_thread)]
#[ignore = "gate"]
async fn empty_tls_option_overrides_the_environment_but_never_sends_plaintext() {
    let _machine = machine().await;
    let dir = TempDir::new().unwrap();
    let files = Authority::new(dir.path(), "ours").sign("server");
    let addresses = Addresses::with_plain_peers();
    let url = addresses.clients[0].as_str();
    let _member = addresses.start(0, dir.path(), &flags_of("", &files)[..2]);
    let_in(url, files.clone()).await;

    let put = |endpoint: &str, variables: &[(&str, &str)], flags: &[&str]| {
        let mut command = Command::new(BINARY);
        command.env_clear().envs(variables.iter().copied()).args(flags);
        command.args(["put", "key", "value", "--command-timeout=30s"]);
        let output = command.args(["--endpoints", endpoint]).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let address = url.trim_start_matches("https://");
    let ca = text(&files.ca);

    let wrong_identity = [
        ("PONTOONCTL_CACERT", ca),
        ("PONTOONCTL_CERT", "missing.pem"),
        ("PONTOONCTL_KEY", "missing.pem"),
    ];
    for endpoint in [url, address] {
        assert_eq!(put(endpoint, &wrong_identity, &["--cert=", "--key="]), "OK\n");
    }
    let wrong_ca = [("PONTOONCTL_CACERT", "missing.pem"), ("SSL_CERT_FILE", ca)];
    assert_eq!(put(url, &wrong_ca, &["--cacert="]), "OK\n");

    for option in ["--cacert", "--cert", "--key"] {
        let output = put(address, &[], &[option, ""]);
        let refusal = format!("empty string is passed to {option} option: name a file");
        assert!(output.contains(&refusal), "{output}");
    }
}
