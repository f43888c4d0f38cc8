//! Deterministic simulation of a whole cluster on one thread. Members run their real code, from the client
//! port down to the bytes of their logs, on a simulated disk and clock. Clients use them through the etcd
//! API. A seed determines the settings, the load and the faults, so the same seed always gives the same run.
//!
//! | file | |
//! |---|---|
//! | [`plan`] | derives the settings, load and faults of a run from its seed |
//! | [`world`], `faults` | the main loop, and fault injection |
//! | [`lasting_fault`] | a lasting fault, during which the healthy members must serve |
//! | [`small_disks`] | runs that fill the disks, and then follow the manual's remedy |
//! | `stalls` | short stalls, which must not cause needless elections |
//! | [`member`], [`network`] | a member with its own disk and clock; the links between members and clients |
//! | `files` | corrupts value files and snapshots, and checks the files on a disk |
//! | [`trees`], [`sled_file`] | the in-memory replacement for sled's tree, and the size of its files |
//! | [`clients`], `users` | generate load, and check the guarantees that clients rely on |
//! | `operator` | commands that change the membership |
//! | [`ledger`] | checks that all members apply the same entries |
//! | [`trace`] | the readable trace of a run |
//! | [`process`] | gives each run its own deterministic process |
//! | [`runner`] | runs seeds, and shrinks failing runs |
//! | [`script`] | runs the written plans in `plans/` |
//! | [`archive`] | a separate model test of the archiver and the archive's readers |
//!
//! See `docs/internals/simulation.md` for usage.

mod archive;
mod clients;
mod faults;
mod files;
mod lasting_fault;
mod ledger;
mod member;
mod network;
mod operator;
mod plan;
mod process;
mod runner;
mod script;
mod sled_file;
mod small_disks;
mod stalls;
#[allow(dead_code, reason = "shared with the integration tests, which use all of it")]
mod support;
mod trace;
mod trees;
mod users;
mod world;
