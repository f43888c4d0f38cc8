//! Scripts written for etcd treat `DATA-DIR/member` as the member: they wipe it, move it, and restore into
//! it.

use std::fs;
use std::path::{Path, PathBuf};

use super::site::{Site, retry, run, text};
use crate::storage::fixtures::unpack;
use crate::support::cluster::BINARY;
use crate::support::etcd::Etcd;

/// Starts a Pontoon cluster in which `k` is `first`. This does not need etcd.
async fn pontoon(size: usize) -> Site {
    let mut site = Site::new(PathBuf::new(), size).await;
    site.start_all_pontoon();
    site.put("k", "first").await;
    site
}

async fn restart_serves(site: &mut Site, value: &str) {
    site.start_all_pontoon();
    site.all_serve("k", value).await;
    site.stop_all().await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn removed_member_joins_again_after_member_dir_is_wiped() {
    let mut site = pontoon(2).await;
    let removed = site.remove(1).await;
    fs::remove_dir_all(removed.data_dir.join("member")).unwrap();
    let at = site.add(true).await;
    site.nodes[at].data_dir = removed.data_dir.clone();
    site.start_pontoon(at);
    site.put("k", "second").await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn member_dir_carries_the_data_when_it_is_moved() {
    let mut site = pontoon(1).await;
    site.kill(0);
    let member = site.nodes[0].data_dir.join("member");
    let aside = site.path("aside");
    fs::rename(&member, &aside).unwrap();
    site.start_pontoon(0);
    site.all_serve("k", "").await;
    site.put("k", "second").await;
    site.stop_all().await;

    fs::create_dir(site.path("other")).unwrap();
    fs::rename(&member, site.path("other/member")).unwrap();
    fs::rename(&aside, &member).unwrap();
    restart_serves(&mut site, "first").await;
    site.nodes[0].data_dir = site.path("other");
    restart_serves(&mut site, "second").await;
}

/// Restores a backup with `tool` over a new member, over a restored one, and through another directory.
async fn check_restore_into_member_dir(mut site: Site, tool: &Path) {
    site.start_pontoon(0);
    site.put("k", "backed up").await;
    let file = site.save();
    let root = site.nodes[0].data_dir.clone();
    site.stop_all().await;
    for into in ["", "", "new"] {
        site.start_pontoon(0);
        site.put("k", "spoiled").await;
        site.stop_all().await;
        fs::remove_dir_all(root.join("member")).unwrap();
        site.restore(tool, &file, 0, &root.join(into));
        fs::rename(root.join(into).join("member"), root.join("member")).unwrap();
        restart_serves(&mut site, "backed up").await;
    }
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn restore_into_member_dir_replaces_the_data() {
    check_restore_into_member_dir(Site::new(PathBuf::new(), 1).await, Path::new(BINARY)).await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn etcdutl_restore_into_member_dir_replaces_the_data() {
    let site = Site::new(Etcd::binary(), 1).await;
    let tool = site.etcdutl();
    check_restore_into_member_dir(site, &tool).await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn etcd_does_not_start_in_a_pontoon_data_directory() {
    let mut site = Site::new(Etcd::binary(), 1).await;
    site.start_pontoon(0);
    site.put("k", "pontoon").await;
    site.stop_all().await;
    site.start_etcd(0);
    site.fails_with(0, "not a directory").await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn restore_puts_the_log_into_wal_dir() {
    let mut site = pontoon(1).await;
    let file = site.save();
    site.stop_all().await;
    site.nodes[0].data_dir = site.path("restored");
    let flag = format!("--wal-dir={}", site.path("wal").display());
    site.nodes[0].flags.push(flag);
    site.restore(Path::new(BINARY), &file, 0, &site.nodes[0].data_dir);
    // The restored directory stores the setting.
    let flag = site.nodes[0].flags.pop();
    restart_serves(&mut site, "first").await;
    assert!(site.path("wal/0000000000000001.wal").exists());
    site.nodes[0].flags.extend(flag);
    restart_serves(&mut site, "first").await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn renamed_member_keeps_its_id_and_publishes_the_new_name() {
    let mut site = pontoon(1).await;
    let id = site.members().await[0].id;
    site.stop_all().await;
    site.nodes[0].name = "renamed".to_string();
    site.nodes[0].flags.clear();
    site.start_pontoon(0);
    site.all_serve("k", "first").await;
    retry("the new name", async || {
        let member = site.members().await.remove(0);
        (member.id == id && member.name == "renamed")
            .then_some(())
            .ok_or(member)
    })
    .await;
}

#[test(multi_thread)]
#[ignore = "gate"]
async fn snapshot_save_does_not_write_through_a_part_link() {
    let site = pontoon(1).await;
    fs::write(site.path("other"), "kept").unwrap();
    for target in ["other", "missing"] {
        std::os::unix::fs::symlink(target, site.path("backup.db.pontoon-part")).unwrap();
        run(BINARY, &["snapshot", "status", text(&site.save())]);
    }
    assert_eq!(fs::read(site.path("other")).unwrap(), b"kept");
    assert!(!site.path("missing").exists());
}

/// In the fixtures etcd wrote `k=etcd`, and Pontoon then wrote `k=pontoon`.
#[test(multi_thread)]
async fn earlier_takeovers_still_open_and_are_fenced() {
    for fixture in ["takeover-0.1.0.tar.gz", "takeover-0.2.0.tar.gz"] {
        let mut site = Site::new(PathBuf::new(), 1).await;
        let root = site.nodes[0].data_dir.clone();
        unpack(fixture, &root);
        restart_serves(&mut site, "pontoon").await;
        assert!(root.join("member/snap").is_file() && root.join("member/snap.etcd/db").is_file());
        restart_serves(&mut site, "pontoon").await;
    }
}

/// Restores a backup of the running site with each tool, into a directory that 0.1.0 took over.
async fn check_restore_alongside_a_0_1_0_member(mut site: Site, tools: &[PathBuf]) {
    site.put("k", "backed up").await;
    let file = site.save();
    site.stop_all().await;
    let root = site.path("upgraded");
    unpack("takeover-0.1.0.tar.gz", &root);
    site.nodes[0].data_dir = root.clone();
    for tool in tools {
        fs::remove_dir_all(root.join("member")).unwrap();
        site.restore(tool, &file, 0, &site.path("new"));
        fs::rename(site.path("new/member"), root.join("member")).unwrap();
        site.start_pontoon(0);
        site.fails_with(0, "holds two members").await;
    }
    fs::remove_dir_all(root.join("member")).unwrap();
    restart_serves(&mut site, "pontoon").await;
}

#[test(multi_thread)]
#[ignore = "slow"]
async fn restore_alongside_a_0_1_0_member_is_rejected() {
    check_restore_alongside_a_0_1_0_member(pontoon(1).await, &[BINARY.into()]).await;
}

#[test(multi_thread)]
#[ignore = "needs etcd"]
async fn restore_of_an_etcd_snapshot_alongside_a_0_1_0_member_is_rejected() {
    let site = Site::with_etcd(1).await;
    let tools = [site.etcdutl(), BINARY.into()];
    check_restore_alongside_a_0_1_0_member(site, &tools).await;
}

/// Pontoon 0.1.0 took over `k=etcd` and failed to start. Then etcd wrote `k=later`.
#[test(multi_thread)]
#[ignore = "gate"]
async fn failed_takeover_by_0_1_0_is_repeated() {
    let mut site = Site::new(PathBuf::new(), 1).await;
    unpack("takeover-0.1.0-failed.tar.gz", &site.nodes[0].data_dir);
    restart_serves(&mut site, "later").await;
}
