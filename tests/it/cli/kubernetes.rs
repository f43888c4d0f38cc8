//! History and undo on the keys of a Kubernetes API server. `just test-kubeadm` repeats this with a real one.

use std::io::Read;

use flate2::Compression;
use serde_json::{Value, json};

use super::history::{Cli, assert_has};
use crate::archive::Archive;
use crate::support::cluster::Cluster;
use crate::support::rpc::{Client, Request, put_request};

const NAMESPACE: &str = "/registry/namespaces/shop";
const SECRET: &str = "/registry/secrets/shop/db";
const VOLUME: &str = "/registry/persistentvolumes/disk";
pub const PASSWORD: &str = "aHVudGVyMg==";

/// An object whose name and namespace come from its key. `extra` has its other fields, also those of `metadata`.
fn object(kind: &str, key: &str, uid: &str, mut extra: Value) -> (String, String) {
    let parts = Vec::from_iter(key.rsplit('/'));
    extra["apiVersion"] = json!("v1");
    extra["kind"] = json!(kind);
    extra["metadata"]["name"] = json!(parts[0]);
    extra["metadata"]["uid"] = json!(uid);
    if parts.len() > 4 {
        extra["metadata"]["namespace"] = json!(parts[1]);
    }
    (key.to_string(), extra.to_string())
}

fn marked() -> Value {
    json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}})
}

fn service(namespace: &str) -> (String, String) {
    let key = format!("/registry/services/specs/{namespace}/web");
    object(
        "Service",
        &key,
        namespace,
        json!({"spec": {"clusterIPs": ["10.96.0.9"]}}),
    )
}

/// The objects of the namespace `shop`, with the Namespace first.
fn shop() -> Vec<(String, String)> {
    let owned_by = |uid| json!({"metadata": {"ownerReferences": [{"uid": uid}]}});
    let claim = json!({"spec": {"volumeName": "disk"}});
    vec![
        object("Namespace", NAMESPACE, "n", json!({})),
        object("Secret", SECRET, "s", json!({"data": {"password": PASSWORD}})),
        object("Pod", "/registry/pods/shop/web-1", "p", owned_by("r")),
        object("ReplicaSet", "/registry/replicasets/shop/web", "r", json!({})),
        object(
            "PersistentVolumeClaim",
            "/registry/persistentvolumeclaims/shop/data",
            "c",
            claim,
        ),
        object("Event", "/registry/events/shop/started", "e", json!({})),
        service("shop"),
    ]
}

async fn put(client: &mut Client, (key, value): (String, String)) {
    client.put(&key, &value).await.unwrap();
}

/// The frame in which Kubernetes 1.38 stores a value. Without a level, the value is not deflated.
pub fn compressed(value: &str, level: Option<Compression>) -> Vec<u8> {
    let mut body = Vec::new();
    if let Some(level) = level {
        prost::encoding::encode_varint(value.len() as u64, &mut body);
        let mut encoder = flate2::read::DeflateEncoder::new(value.as_bytes(), level);
        encoder.read_to_end(&mut body).unwrap();
    } else {
        body.extend(value.bytes());
    }
    let head = [0, b'k', b'8', b's', level.is_some().into()];
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&head), &body);
    [&head[..], &checksum.to_le_bytes(), &body].concat()
}

async fn put_bytes(client: &mut Client, key: &str, value: &[u8]) -> i64 {
    let request = Request::Put(put_request(key.as_bytes(), value));
    client.call(request).await.unwrap().revision()
}

async fn put_compressed(client: &mut Client, (key, value): (String, String)) -> i64 {
    put_bytes(client, &key, &compressed(&value, Some(Compression::fast()))).await
}

/// Creates `shop` and its volume in revisions 2 to 9. Deletes them in revisions 10 to 19, in which revision 11 is a
/// write to another namespace.
pub async fn delete_namespace(cluster: &Cluster) {
    let (cli, mut client) = (Cli::of(cluster), cluster.client(0));
    put(&mut client, object("PersistentVolume", VOLUME, "v", json!({}))).await;
    for pair in shop() {
        put(&mut client, pair).await;
    }
    put(&mut client, object("Namespace", NAMESPACE, "n", marked())).await;
    put(
        &mut client,
        object("Secret", "/registry/secrets/other/shop", "o", json!({})),
    )
    .await;
    for (key, _) in shop().iter().rev() {
        cli.ok(&format!("del {key}"));
    }
    cli.ok(&format!("del {VOLUME}"));
}

/// The keys that were written after a revision, oldest first. Fails if two share a revision.
fn written_after(cli: &Cli, revision: i64) -> Vec<String> {
    let history = cli.ok("history /registry/ --prefix").out;
    let rows = history.lines().skip(1).map(|row| {
        let key = row
            .split(' ')
            .find(|word| word.starts_with("/registry/"))
            .unwrap();
        (
            row.split(' ').next().unwrap().parse::<i64>().unwrap(),
            key.to_string(),
        )
    });
    let mut rows = Vec::from_iter(rows.filter(|row| row.0 > revision));
    rows.reverse();
    assert!(rows.is_sorted_by(|one, next| one.0 < next.0), "{history}");
    rows.into_iter().map(|row| row.1).collect()
}

#[test]
async fn history_and_diff_name_objects_and_hide_secrets() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    delete_namespace(&cluster).await;
    for (line, expected) in [
        (
            "history /registry/ --prefix",
            "put Namespace shop (being deleted)",
        ),
        ("diff /registry/ --prefix --rev 9", "Secret shop/db was deleted"),
        ("revert /registry/ --prefix --rev 9", "Secret shop/db"),
    ] {
        let printed = cli.ok(line).out;
        assert_has(&printed, expected);
        assert!(!printed.contains(PASSWORD), "{printed}");
    }
    let summary = cli.ok("history /registry/ --prefix --summary --limit 4").out;
    let revisions = Vec::from_iter(summary.lines().filter_map(|row| row.split(' ').next()));
    assert_eq!(revisions, ["REVISION", "19", "18", "11", "9"]);
    assert_has(&summary, "namespace shop deleted, from revision 10");
}

#[test]
async fn revert_follows_the_rules_of_kubernetes() {
    let cluster = Cluster::start(1).await;
    let (cli, mut client) = (Cli::of(&cluster), cluster.client(0));
    delete_namespace(&cluster).await;
    put(&mut client, object("Secret", SECRET, "new", json!({}))).await;
    let marked_state = "revert /registry/ --prefix --rev 11 --yes";
    assert_has(
        &cli.fails(marked_state),
        "first run pontoon restore-namespace shop",
    );
    assert_has(
        &cli.skips(&format!("revert {NAMESPACE} --rev 11 --yes")).out,
        "had a deletionTimestamp",
    );
    let printed = cli.skips("revert /registry/ --prefix --rev 9 --yes").out;
    assert_has(&printed, &format!("skip    {SECRET}  has another UID now"));
    assert_eq!(written_after(&cli, 20).len(), 8);

    put(&mut client, object("PersistentVolume", VOLUME, "v", marked())).await;
    assert_has(
        &cli.skips(&format!("revert {VOLUME} --rev 1 --yes")).out,
        "has a deletionTimestamp",
    );
    assert_has(
        &cli.skips(&format!("revert {NAMESPACE} --rev 1 --yes")).out,
        "is a namespace",
    );
    cli.ok(&format!("put {SECRET} k8s:enc:aescbc:v1:key1:data"));
    assert_has(
        &cli.fails("revert /registry/ --prefix --rev 9 --yes"),
        "is encrypted",
    );
    assert_eq!(written_after(&cli, 28), [VOLUME, SECRET]);
}

#[test]
async fn compressed_objects_follow_the_same_rules() {
    let cluster = Cluster::start(1).await;
    let (cli, mut client) = (Cli::of(&cluster), cluster.client(0));
    for pair in shop() {
        put_compressed(&mut client, pair).await;
    }
    put_compressed(&mut client, object("Namespace", NAMESPACE, "n", marked())).await;
    let read_secret = || cli.ok(&format!("get {SECRET} --print-value-only --hex")).out;
    let stored = read_secret();
    cli.ok("del /registry/ --prefix");
    cli.ok("restore-namespace shop --yes");
    assert_eq!(read_secret(), stored);

    let (_, secret) = object("Secret", SECRET, "new", json!({"data": {"password": PASSWORD}}));
    put_bytes(&mut client, SECRET, &compressed(&secret, None)).await;
    assert_has(
        &cli.skips(&format!("revert {SECRET} --rev 8 --yes")).out,
        "has another UID now",
    );
    for command in ["history", "diff --rev 8"] {
        let printed = cli.ok(&format!("{command} {SECRET}")).out;
        assert_has(&printed, "Secret shop/db");
        assert!(!printed.contains(PASSWORD), "{printed}");
    }

    let key = "/registry/example.com/widgets/shop/a";
    let widget = |color| object("Widget", key, "w", json!({"color": color}));
    let red = put_compressed(&mut client, widget("red")).await;
    let blue = put_compressed(&mut client, widget("blue")).await;
    assert_has(
        &cli.ok(&format!("diff {key} --rev {red}")).out,
        r#""color":"blue""#,
    );
    put(&mut client, widget("blue")).await;
    assert_has(
        &cli.ok(&format!("diff {key} --rev {blue}")).out,
        "Widget shop/a was changed",
    );
}

#[test]
async fn undecodable_registry_value_is_hidden_and_not_reverted() {
    let cluster = Cluster::start(1).await;
    let (cli, mut client) = (Cli::of(&cluster), cluster.client(0));
    let mut damaged = compressed(&shop()[1].1, None);
    damaged[5] ^= 1;
    for (value, reason) in [
        (format!("future:{PASSWORD}").into_bytes(), "in an unknown format"),
        (damaged, "damaged"),
    ] {
        let revision = put_bytes(&mut client, SECRET, &value).await;
        put(&mut client, object("Secret", SECRET, "new", json!({}))).await;
        for printed in [
            cli.ok(&format!("history {SECRET}")).out,
            cli.ok(&format!("diff {SECRET} --rev {revision}")).out,
            cli.fails(&format!("revert {SECRET} --rev {revision} --yes")),
        ] {
            assert_has(&printed, reason);
            assert!(!printed.contains(PASSWORD), "{printed}");
        }
        assert_eq!(written_after(&cli, revision), [SECRET]);
    }
}

#[test]
async fn namespace_is_restored_from_history_or_from_the_archive() {
    for is_compacted in [false, true] {
        let cluster = Cluster::start(1).await;
        let cli = Cli::of(&cluster);
        let archive = Archive::of(&cluster);
        let _archiver = archive.start(&[]);
        delete_namespace(&cluster).await;
        if is_compacted {
            archive.await_revision(19).await;
            cli.ok("compact 19");
            assert_has(&cli.fails("restore-namespace shop --yes"), "add --archive");
        }
        let command = format!("restore-namespace shop --archive {}", archive.location);
        let plan = cli.ok(&command);
        assert!(plan.err.starts_with("kube-controller-manager must be stopped"));
        assert_has(
            &plan.out,
            "gone     PersistentVolume disk  (needed by PersistentVolumeClaim shop/data)",
        );
        assert_eq!(written_after(&cli, 19), [""; 0]);

        cli.ok(&format!("{command} --yes"));
        let order = [0, 4, 3, 1, 6, 2].map(|at| shop().remove(at));
        assert_eq!(written_after(&cli, 19), order.clone().map(|pair| pair.0));
        for (key, value) in order {
            assert_eq!(cli.ok(&format!("get {key} --print-value-only")).out.trim(), value);
        }

        cli.ok(&format!("del {SECRET}"));
        assert_has(&cli.fails(&format!("{command} --yes")), "add --resume");
        cli.ok(&format!("{command} --resume --yes"));
        assert_eq!(written_after(&cli, 26), [SECRET]);
    }
}

#[test]
#[ignore = "gate"]
async fn restore_that_skips_an_object_fails() {
    let cluster = Cluster::start(1).await;
    let cli = Cli::of(&cluster);
    delete_namespace(&cluster).await;
    put(&mut cluster.client(0), service("other")).await;
    assert_has(
        &cli.fails("restore-namespace shop --yes"),
        "1 of its objects could not be restored",
    );
    cli.ok(&format!("exists {SECRET}"));
}

#[test]
async fn unsafe_restore_writes_nothing() {
    let cluster = Cluster::start(1).await;
    let (cli, mut client) = (Cli::of(&cluster), cluster.client(0));
    delete_namespace(&cluster).await;
    put(&mut client, service("other")).await;
    assert_has(
        &cli.ok("restore-namespace shop").out,
        "skip     Service shop/web  (Service other/web now has its cluster IP 10.96.0.9)",
    );
    assert_has(&cli.fails("restore-namespace shpo --yes"), "no deletion");
    assert_has(
        &cli.fails("restore-namespace shop --rev 10 --yes"),
        "already had a deletionTimestamp",
    );

    let renewal = json!({"spec": {
        "holderIdentity": "cp1", "leaseDurationSeconds": 600,
    }});
    let lease = object(
        "Lease",
        "/registry/leases/kube-system/kube-controller-manager",
        "l",
        renewal,
    );
    put(&mut client, lease.clone()).await;
    let mut command = cli.command("restore-namespace shop --yes");
    let restoring = tokio::task::spawn_blocking(move || command.output().unwrap());
    while !restoring.is_finished() {
        put(&mut client, lease.clone()).await;
    }
    let stderr = String::from_utf8(restoring.await.unwrap().stderr).unwrap();
    assert_has(&stderr, "a controller manager is running");
    cli.ok(&format!("del {}", lease.0));

    put(&mut client, object("Namespace", NAMESPACE, "new", json!({}))).await;
    assert_has(&cli.fails("restore-namespace shop --yes"), "with --rev 9");
    cli.ok(&format!("put {SECRET} k8s:enc:aescbc:v1:key1:data"));
    cli.ok(&format!("del {NAMESPACE}"));
    cli.ok(&format!("del {SECRET}"));
    assert_has(&cli.fails("restore-namespace shop --yes"), "is encrypted");
    assert_eq!(cli.ok(&format!("get {NAMESPACE}")).out, "");
}

#[test]
async fn restore_reports_what_its_revision_lacks() {
    let cluster = Cluster::start(1).await;
    let (cli, mut client) = (Cli::of(&cluster), cluster.client(0));
    let archive = Archive::of(&cluster);
    let archiver = archive.start(&[]);
    delete_namespace(&cluster).await;
    cli.ok("restore-namespace shop --yes");
    let bound_to = |uid| {
        object(
            "PersistentVolume",
            VOLUME,
            "v",
            json!({"spec": {"claimRef": {"uid": uid}}}),
        )
    };
    put(&mut client, bound_to("c")).await;
    // Revision 27 deletes the pod's owner, just before the namespace.
    cli.ok("del /registry/replicasets/shop/web");
    put(&mut client, object("Namespace", NAMESPACE, "n", marked())).await;
    put(&mut client, bound_to("another")).await;
    archive.await_revision(29).await;
    let command = format!("restore-namespace shop --archive {}", archive.location);
    for compacted in [1, 29] {
        cli.ok(&format!("compact {compacted}"));
        let plan = cli.ok(&command);
        assert_has(&plan.err, "to restore those too, use --rev ");
        assert_has(&plan.err, "add --rev 9");
        assert_has(&plan.out, "owner of Pod shop/web-1");
        assert_has(&plan.out, "but bound to another claim");
    }

    drop(archiver);
    cli.ok(&format!("del {NAMESPACE}"));
    cli.ok("put other write");
    cli.ok("compact 31");
    assert_has(
        &cli.fails(&command),
        "add --rev 27 for the last one that is known",
    );
}
