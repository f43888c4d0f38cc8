//! Written scenarios for the model: kinds of buckets, and clusters that come to share a location.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// A model with one running archiver.
fn start(is_write_once: bool) -> Model {
    let mut model = Model::new(1, is_write_once);
    model.machines[0].start();
    model
}

async fn write_for(model: &Model, seconds: u32) {
    for _ in 0..seconds {
        model.store().apply(put("production"));
        sleep(SECOND).await;
    }
}

#[test]
fn write_once_bucket_stays_current_despite_lost_responses_and_a_takeover() {
    simulate(async {
        let mut model = start(true);
        write_for(&model, 5).await;
        model.machines[0].bucket.fail(Outage::LostResponses, 2 * SECOND);
        write_for(&model, 10).await;
        assert!(model.store().report.as_ref().unwrap().archived_revision > 12);
        model.machines[0].process = JoinSet::new();
        model.machines[1].start();
        write_for(&model, 20).await;
        let time_ms = model.store().now_ms() - 4500;
        let extract = move |frozen: &Frozen, _: &mut StdRng| frozen.extract(None, Target::Time(time_ms));
        assert_eq!(model.with_frozen(extract).await.unwrap().revision, 32);
    });
}

#[test]
fn expiry_rule_that_is_longer_than_keep_deletes_nothing_that_is_needed() {
    simulate(async {
        let mut model = start(false);
        write_for(&model, 5).await;
        for _ in 0..20 {
            sleep(SETTINGS.keep / 4).await;
            let writes = model.machines[0].bucket.writes.lock().clone();
            let is_old = |path: &&String| writes[*path].elapsed() > SETTINGS.keep * 3 / 2;
            assert_eq!(model.bucket.files().keys().find(is_old), None);
            model.check().await;
        }
    });
}

#[test]
fn base_survives_a_stall() {
    simulate(async {
        let model = start(false);
        let bucket = &model.machines[0].bucket;
        while !model.bucket.files().keys().any(|path| path.contains("/changes/")) {
            sleep(Duration::from_millis(1)).await;
        }
        bucket.fail(Outage::Hung, 7 * SECOND);
        write_for(&model, 12).await;
        let writes = bucket.writes.lock();
        let part = writes
            .keys()
            .find_map(|path| path.strip_suffix(".000000"))
            .unwrap();
        assert!(writes.contains_key(&format!("{part}.done")), "{writes:#?}");
    });
}

#[test]
fn manifest_is_not_read_at_every_check() {
    simulate(async {
        let model = start(false);
        sleep(SETTINGS.keep * 3 / 4).await;
        let mut reads = model.machines[0].bucket.reads.lock().clone();
        reads.retain(|path| path.ends_with(".done"));
        assert!(!reads.is_empty());
        assert_eq!(reads.len(), BTreeSet::from_iter(&reads).len());
    });
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rival {
    Drill,
    OlderClone,
    /// Its history cannot be compared with the archive.
    CompactedClone,
    /// It continues production's timeline.
    CurrentClone,
}

#[test]
fn rival_that_started_during_an_outage_neither_ends_nor_replaces_productions_archive() {
    for kind in [
        Rival::Drill,
        Rival::OlderClone,
        Rival::CompactedClone,
        Rival::CurrentClone,
    ] {
        println!("{kind:?}");
        simulate(share_location(kind));
    }
}

async fn share_location(kind: Rival) {
    let mut model = start(false);
    write_for(&model, 10).await;
    model.machines[0].process = JoinSet::new();
    let mut rival = model
        .store()
        .clone_disks(if kind == Rival::OlderClone { 5 } else { 10 });
    if kind == Rival::Drill {
        let latest = model
            .with_frozen(|frozen, _| frozen.extract(None, Target::Latest))
            .await;
        rival.restore(&latest.unwrap().backup, 1000);
    }
    rival.apply(put("rival"));
    if kind == Rival::CompactedClone {
        rival.apply(Op::Compact(CompactionRequest {
            revision: rival.revision(),
            physical: false,
        }));
    }
    let mut machine = Machine::new(&model.bucket, &Arc::new(Mutex::new(rival)), &mut model.rng);
    machine.start();
    write_for(&model, 10).await;
    model.machines[0].start();
    write_for(&model, 45).await;
    sleep(5 * SECOND).await;
    assert!(model.store().report.clone().unwrap().report.unwrap().is_shared);

    model.machines[0].process = JoinSet::new();
    sleep(3 * SETTINGS.keep).await;
    let revision = model.store().revision();
    let check = move |frozen: &Frozen, _: &mut StdRng| {
        assert_eq!(frozen.location.timelines.len(), 2);
        let error = frozen.extract(None, Target::Latest).err().unwrap();
        assert!(error.to_string().contains("ran at the same time"), "{error}");
        let production = Selector::new(1, Some(if kind == Rival::CurrentClone { 2 } else { 1 }));
        assert_eq!(
            frozen.extract(Some(production), Target::Latest).unwrap().revision,
            revision
        );
    };
    model.with_frozen(check).await;
}
