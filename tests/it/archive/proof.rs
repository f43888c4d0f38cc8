//! `verify` finds forged files whose checksums are correct.

use std::io::{Read, Write};

use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use sha2::{Digest, Sha256};

use super::*;

type Attack = fn(&Archive);

const HEADER: usize = 9;
const CHECKSUM: usize = 32;

/// Writes `to` with the edited contents of `from`, and a correct checksum.
fn forge(archive: &Archive, from: &Path, to: &Path, edit: impl FnOnce(&[u8]) -> Vec<u8>) {
    let file = std::fs::read(from).unwrap();
    let forged = [&file[..HEADER], &edit(&file[HEADER..file.len() - CHECKSUM])].concat();
    let path = text(to.strip_prefix(&archive.location).unwrap());
    let checksum = Sha256::digest([path.as_bytes(), &[0], &forged].concat());
    std::fs::write(to, [&forged[..], &checksum].concat()).unwrap();
}

/// Replaces the value `honest` within compressed data, and then calls `fix`.
fn falsify(compressed: &[u8], fix: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    MultiGzDecoder::new(compressed).read_to_end(&mut bytes).unwrap();
    let at = bytes.windows(6).position(|window| window == b"honest").unwrap();
    bytes[at..at + 6].copy_from_slice(b"forged");
    fix(&mut bytes);
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&bytes).unwrap();
    encoder.finish().unwrap()
}

fn falsify_segment(contents: &[u8]) -> Vec<u8> {
    let (previous, body) = contents.split_at(1 + usize::from(contents[0]));
    [previous, &falsify(body, |_| ())].concat()
}

fn falsify_base(contents: &[u8]) -> Vec<u8> {
    falsify(contents, |backup| {
        backup.truncate(backup.len() - CHECKSUM);
        backup.extend(Sha256::digest(&backup));
    })
}

/// The same name with another random part.
fn renamed(file: &Path, field: usize) -> PathBuf {
    let mut fields: Vec<String> = name(file).split('-').map(String::from).collect();
    fields[field].replace_range(..8, "0badf00d");
    file.with_file_name(fields.join("-"))
}

/// Returns an archive with bases at revisions 1 and 2, and segments for revisions 1 to 3.
async fn two_bases() -> (Cluster, Archive) {
    let (cluster, archive, archiver) = archived_member(&[]).await;
    cluster.client(0).put("a", "honest").await.unwrap();
    archiver.terminate().await;
    let archiver = archive.start(&["--base-interval", "1ms"]);
    archiver.await_logged("stored a base").await;
    archiver.terminate().await;
    let archiver = archive.start(&[]);
    archive
        .await_revision(cluster.client(0).put("b", "honest").await.unwrap())
        .await;
    archiver.terminate().await;
    (cluster, archive)
}

#[test]
#[ignore = "gate"]
async fn replay_finds_a_segment_that_does_not_lead_to_the_next_base() {
    let (_cluster, archive) = two_bases().await;
    let segment = &archive.files("changes")[1];
    forge(&archive, segment, segment, falsify_segment);
    let error = fails(archive.command("verify", &[])).await;
    assert!(
        error.contains("has other keys than the segments that lead to it"),
        "{error}"
    );
}

#[test]
#[ignore = "gate"]
async fn checkpoint_fails_after_tampering_and_stays_unchanged() {
    let (_cluster, original) = two_bases().await;
    let checkpoint = original.dir.join("checkpoint.json");
    let args = ["--checkpoint", text(&checkpoint)];
    succeeds(original.command("verify", &args)).await;
    let saved = std::fs::read(&checkpoint).unwrap();
    let edit_segment = |archive: &Archive| {
        let last = &archive.files("changes")[2];
        forge(archive, last, last, falsify_segment);
    };
    let truncate = |archive: &Archive| {
        std::fs::remove_file(&archive.files("changes")[2]).unwrap();
        let marks = archive
            .files("records")
            .into_iter()
            .filter(|file| name(file) != "origin");
        marks.for_each(|mark| std::fs::remove_file(mark).unwrap());
    };
    let add_segment = |archive: &Archive| {
        let last = &archive.files("changes")[2];
        forge(archive, last, &renamed(last, 4), falsify_segment);
    };
    let add_base = |archive: &Archive| {
        let [.., part, manifest] = &archive.files("base")[..] else {
            unreachable!()
        };
        forge(archive, part, &renamed(part, 2), falsify_base);
        forge(archive, manifest, &renamed(manifest, 2), <[u8]>::to_vec);
    };
    let rewrite_history = |archive: &Archive| {
        let (part, segment) = (&archive.files("base")[2], &archive.files("changes")[1]);
        forge(archive, part, part, falsify_base);
        forge(archive, segment, segment, falsify_segment);
    };
    let expire_early = |archive: &Archive| {
        archive.files("base")[..2]
            .iter()
            .for_each(|file| std::fs::remove_file(file).unwrap())
    };
    // Each with whether the archive alone still looks intact.
    let attacks: [(Attack, bool); 6] = [
        (edit_segment, true),
        (truncate, true),
        (add_segment, false),
        (add_base, false),
        (rewrite_history, true),
        (expire_early, true),
    ];
    for (number, (attack, looks_intact)) in attacks.into_iter().enumerate() {
        let archive = Archive {
            location: format!("{}-{number}", original.location),
            ..original.clone()
        };
        let mut copy = Command::new("cp");
        copy.args(["-a", &original.location, &archive.location]);
        succeeds(copy).await;
        attack(&archive);
        let alone = run(archive.command("verify", &[])).await;
        assert_eq!(alone.status.success(), looks_intact, "attack {number}: {alone:?}");
        let checked = run(archive.command("verify", &args)).await;
        assert_eq!(checked.status.code(), Some(1), "attack {number}: {checked:?}");
        assert_eq!(std::fs::read(&checkpoint).unwrap(), saved);
    }
}

#[test]
#[ignore = "timing"]
async fn checkpoint_accepts_expiry_and_failovers() {
    let args = ["--keep", "500ms", "--base-interval", "100ms"];
    let (cluster, archive, mut active) = archived_member(&args).await;
    let checkpoint = archive.dir.join("checkpoint.json");
    for _ in 0..3 {
        active.await_logged("became the active archiver").await;
        let standby = archive.start(&args);
        wait_for(PATIENCE, "files to expire", || async {
            cluster.client(0).put("k", "v").await.unwrap();
            succeeds(archive.command("verify", &["--checkpoint", text(&checkpoint)])).await;
            active.has_logged("deleted expired files").then_some(())
        })
        .await;
        std::mem::replace(&mut active, standby).terminate().await;
    }
}

#[test]
#[ignore = "gate"]
async fn checkpoint_keeps_covering_a_segment_that_the_mark_calls_damaged() {
    let (_cluster, archive) = two_bases().await;
    let checkpoint = archive.dir.join("checkpoint.json");
    let verify = || archive.command("verify", &["--checkpoint", text(&checkpoint)]);
    succeeds(verify()).await;
    let segment = &archive.files("changes")[2];
    let mark = archive
        .files("records")
        .into_iter()
        .rfind(|file| name(file) != "origin")
        .unwrap();
    let honest = std::fs::read(&mark).unwrap();
    forge(&archive, &mark, &mark, |contents| {
        let mut contents = contents.to_vec();
        let path = text(segment.strip_prefix(&archive.location).unwrap());
        prost::encoding::string::encode(7, &path.to_string(), &mut contents);
        contents
    });
    succeeds(verify()).await;

    std::fs::write(mark, honest).unwrap();
    forge(&archive, segment, segment, falsify_segment);
    assert!(
        fails(verify())
            .await
            .contains("altered or removed since the checkpoint")
    );
}
