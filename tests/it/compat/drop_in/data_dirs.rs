//! A member that replaces etcd, or an earlier release, uses its data or names the directories in question.

use std::path::Path;
use std::process::Command;

use pontoon::client::Options;

use super::{Programs, await_start, client_of, free_url, start, url_flags};
use crate::support::cluster::BINARY;
use crate::support::memory::memory_dir;
use crate::support::process::{await_exit, remove_settings, signal};

/// Runs a member, and returns the previous value of a key that it sets to `value`, or else its log.
async fn exchange(command: &mut Command, url: &str, value: &str) -> Result<String, String> {
    let mut server = start(command.env("PONTOON_FOUNDING_WAIT", "0"));
    let client = client_of(url, Options::default());
    await_start(&mut server, &client).await?;
    let previous = client.get("key").await.unwrap().unwrap_or_default().value;
    client.set("key", value).await.unwrap();
    drop(client);
    signal(&server.0, "TERM");
    await_exit(&mut server.0).await;
    Ok(String::from_utf8(previous.into()).unwrap())
}

fn pontoon(subcommand: &str, dir: &Path) -> Command {
    let mut command = Command::new(BINARY);
    remove_settings(&mut command);
    command.arg(subcommand).current_dir(dir);
    command
}

/// The unit always sets both variables, and the package starts etcd once before it is configured.
#[test(multi_thread)]
#[ignore = "gate"]
async fn variables_of_debians_unit_do_not_hide_the_data_of_a_file() {
    let [etcd, _] = Programs::both();
    for has_first_start in [false, true] {
        let (dir, url, peer) = (memory_dir(), free_url(), free_url());
        let dir = dir.path();
        let flags = url_flags(&url, &peer);
        let unit = [("ETCD_NAME", "host"), ("ETCD_DATA_DIR", "default")];
        if has_first_start {
            exchange(etcd.command("etcd", dir).envs(unit).args(&flags), &url, "stale")
                .await
                .unwrap();
        }
        let lines = flags.map(|flag| flag[2..].replacen('=', ": ", 1));
        std::fs::write(
            dir.join("etcd.yml"),
            format!("name: n1\ndata-dir: real\n{}", lines.join("\n")),
        )
        .unwrap();
        let run = async |mut command: Command| {
            exchange(command.envs(unit).arg("--config-file=etcd.yml"), &url, "new").await
        };
        run(etcd.command("etcd", dir)).await.unwrap();

        let refusal = run(pontoon("serve", dir)).await.unwrap_err();
        assert!(
            refusal.contains("default (env ETCD_DATA_DIR)") && refusal.contains("real (etcd.yml:2)"),
            "{refusal}"
        );
        assert_eq!(run(pontoon("etcd", dir)).await.unwrap(), "new");
    }
}

/// Each machine of a new cluster would otherwise go on alone, with the member of its first start.
#[test(multi_thread)]
#[ignore = "gate"]
async fn member_that_ran_before_it_was_configured_is_not_mistaken_for_an_upgraded_one() {
    let (dir, url, peer) = (memory_dir(), free_url(), free_url());
    let dir = dir.path();
    let flags = url_flags(&url, &peer);
    let run = async |arguments: &[String]| {
        let mut command = pontoon("etcd", dir);
        exchange(
            command.env("ETCD_DATA_DIR", "unit").args(arguments),
            &url,
            "first",
        )
        .await
    };
    run(&flags).await.unwrap();
    let lines = flags.map(|flag| flag[2..].replacen('=', ": ", 1));
    std::fs::write(
        dir.join("etcd.yml"),
        format!("data-dir: real\n{}", lines.join("\n")),
    )
    .unwrap();
    let configured = ["--config-file=etcd.yml".to_string()];
    let refusal = run(&configured).await.unwrap_err();
    assert!(
        refusal.contains("unit (env") && refusal.contains("real (etcd.yml"),
        "{refusal}"
    );

    // Release 0.4.0 let the variable override the file, and did not record its version.
    let own = dir.join("unit/member/pontoon");
    let text = std::fs::read_to_string(own.join("member.toml")).unwrap();
    let lines = text.split_inclusive('\n').skip(1);
    let text = String::from_iter(lines.filter(|line| !line.starts_with("created_by")));
    for name in ["member.toml", "member.copy"] {
        std::fs::write(
            own.join(name),
            format!("# checksum {:08x}\n{text}", crc32c::crc32c(text.as_bytes())),
        )
        .unwrap();
    }
    for _ in 0..2 {
        assert_eq!(run(&configured).await.unwrap(), "first");
    }
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn log_of_etcd_without_its_data_directory_stops_the_start() {
    let [etcd, _] = Programs::both();
    let (dir, url, peer) = (memory_dir(), free_url(), free_url());
    let dir = dir.path();
    let run = async |mut command: Command| {
        command
            .args(url_flags(&url, &peer))
            .args(["--name=n1", "--data-dir=data", "--wal-dir=wal"]);
        exchange(&mut command, &url, "etcd").await
    };
    run(etcd.command("etcd", dir)).await.unwrap();
    std::fs::rename(dir.join("data"), dir.join("unmounted")).unwrap();
    let refusal = run(pontoon("etcd", dir)).await.unwrap_err();
    assert!(refusal.contains("--wal-dir wal holds etcd's log"), "{refusal}");
    std::fs::rename(dir.join("unmounted"), dir.join("data")).unwrap();
    assert_eq!(run(pontoon("etcd", dir)).await.unwrap(), "etcd");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn restored_member_starts_with_force_new_cluster() {
    let [etcd, ours] = Programs::both();
    let (dir, url, peer) = (memory_dir(), free_url(), free_url());
    let dir = dir.path();
    let flags = url_flags(&url, &peer);
    exchange(
        etcd.command("etcd", dir).arg("--name=n1").args(&flags),
        &url,
        "saved",
    )
    .await
    .unwrap();
    let mut restore = ours.command("etcdutl", dir);
    restore.args([
        "snapshot",
        "restore",
        "--skip-hash-check",
        "n1.etcd/member/snap/db",
    ]);
    assert!(restore.output().unwrap().status.success());
    let mut command = ours.command("etcd", dir);
    command.args(&flags).arg("--force-new-cluster");
    assert_eq!(exchange(&mut command, &url, "").await.unwrap(), "saved");
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn data_under_the_defaults_of_earlier_releases_is_found() {
    // The arguments of 0.4.0, the directory in which they were relative, and the arguments now.
    for (old, old_dir, new) in [
        ("--data-dir=default.pontoon", "work", "--name=default"),
        ("--data-dir=.", "former", "--name=default"),
        ("--data-dir=data", "former", "--data-dir=data"),
    ] {
        let (dir, url, peer) = (memory_dir(), free_url(), free_url());
        let [work, former] = ["work", "former"].map(|name| dir.path().join(name));
        [&work, &former]
            .iter()
            .for_each(|dir| std::fs::create_dir(dir).unwrap());
        let flags = url_flags(&url, &peer);
        exchange(
            pontoon("serve", &dir.path().join(old_dir)).arg(old).args(&flags),
            &url,
            "old",
        )
        .await
        .unwrap();

        let mut command = pontoon("etcd", &work);
        command
            .arg(new)
            .args(&flags)
            .envs((old_dir == "former").then_some(("PONTOON_FORMER_DATA_DIR", &former)));
        assert_eq!(
            exchange(&mut command, &url, "new").await.unwrap(),
            "old",
            "{old} in {old_dir}"
        );
    }
}

/// overlayfs cannot rename a directory of a lower layer.
#[test(multi_thread)]
#[ignore = "needs root"]
async fn data_in_an_image_layer_is_taken_over() {
    let [etcd, _] = Programs::both();
    let (dir, url, peer) = (memory_dir(), free_url(), free_url());
    let dir = dir.path();
    for name in ["lower", "upper", "work", "merged"] {
        std::fs::create_dir(dir.join(name)).unwrap();
    }
    let mut flags = url_flags(&url, &peer).to_vec();
    flags.push("--name=n1".to_string());
    exchange(
        etcd.command("etcd", &dir.join("lower")).args(&flags),
        &url,
        "etcd",
    )
    .await
    .unwrap();
    // The mount exists only in the member's own namespace.
    let script = "mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work,redirect_dir=off overlay merged \
                  && cd merged && exec \"$0\" etcd \"$@\"";
    for (previous, value) in [("etcd", "first"), ("first", "second")] {
        let mut command = Command::new("unshare");
        remove_settings(&mut command);
        command
            .args(["--mount", "sh", "-c", script, BINARY])
            .args(&flags)
            .current_dir(dir);
        assert_eq!(exchange(&mut command, &url, value).await.unwrap(), previous);
    }
}
