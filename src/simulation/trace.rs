//! The trace of a run: the injected faults, interleaved with the events in the members' journals.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use super::ledger::Ledger;
use super::plan::Plan;
use super::support::history::{Operation, Tally};
use crate::journal::{Journal, Record};

/// The maximum number of journal records per read.
const MAX_RECORDS: usize = 1000;

/// Prints each line immediately, so that nothing is lost if the run panics.
#[derive(Default)]
pub struct Trace {
    /// Per member: the run id of its journal, and the last record that was read.
    read: BTreeMap<usize, (u64, u64)>,
    /// A hash of all printed lines.
    digest: DefaultHasher,
}

impl Trace {
    fn print(&mut self, line: &str) {
        self.digest.write(line.as_bytes());
        println!("{line}");
    }

    pub fn record(&mut self, now: Duration, what: &str) {
        self.print(&format!("{:9.3} s  {what}", now.as_secs_f64()));
    }

    pub fn record_plan(&mut self, plan: &Plan) {
        let Plan {
            seed,
            members,
            voters,
            election,
            clients,
            disk_delay,
            snapshot_count,
            kept_entries,
            segment_bytes,
            outdated,
            ..
        } = plan;
        let adaptive = if plan.has_default_timing { " at most" } else { "" };
        // End the line that the test harness has started.
        println!();
        self.print(&format!(
            "seed {seed}: {members} members, {voters} of them voters, election timeout{adaptive} {election:?}, disk delay {disk_delay:?}, a \
             snapshot every {snapshot_count} entries, {kept_entries} entries kept, segments of \
             {segment_bytes} bytes, clients {clients:?}, members on the previous version {outdated:?}"
        ));
        for planned in &plan.faults {
            self.print(&format!("  {planned}"));
        }
        if plan.disk.is_small {
            let (segments, factor) = (plan.disk.bytes / segment_bytes, plan.disk.sled_factor);
            self.print(&format!(
                "  disks of {segments} segments, sled's files up to {factor} times their contents"
            ));
        }
        for planned in plan.rounds.iter().flat_map(|round| &round.faults) {
            self.print(&format!("  once the disks are full, {planned}"));
        }
    }

    /// Prints and returns a member's journal records since the last call.
    pub fn read_journal(&mut self, now: Duration, member: usize, journal: &Journal) -> Vec<Record> {
        let (run, seq) = self.read.get(&member).copied().unwrap_or_default();
        let after = if run == journal.run_id() { seq } else { 0 };
        let records = journal.records_after(after, MAX_RECORDS);
        let last = records.last().map_or(after, |record| record.seq);
        self.read.insert(member, (journal.run_id(), last));
        for record in &records {
            self.record(now, &format!("m{member}: {}", record.description));
        }
        records
    }

    /// Prints a summary. The digest covers the trace and all client operations, and is the same for every run
    /// of a seed.
    pub fn print_summary(
        &mut self,
        plan: &Plan,
        ledger: &Ledger,
        operations: &[Operation],
        leases: usize,
        permitted: usize,
        denied: usize,
    ) {
        let (entries, revisions) = ledger.counts();
        let Tally {
            writes,
            reads,
            refused,
            unknown,
        } = Tally::of(operations);
        for operation in operations {
            self.digest.write(format!("{operation:?}").as_bytes());
        }
        let lasting_fault = plan.lasting_fault.map(|fault| format!("Lasting{fault:?}"));
        let faults = plan.all_faults().map(|planned| planned.fault.kind());
        let faults: Vec<String> = faults.chain(lasting_fault).collect();
        self.print(&format!(
            "{entries} entries, {revisions} revisions, {leases} leases; {permitted} accesses permitted, \
             {denied} denied; {writes} writes, {reads} reads, {refused} refused, {unknown} unknown"
        ));
        println!("passed {:x} {}", self.digest.finish(), faults.join(" "));
    }
}
