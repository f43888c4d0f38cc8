//! Runs the scripts in `testscripts/`. See [`pontoon_test::script`] for the format.
//!
//! | command | effect |
//! |---|---|
//! | `put KEY VALUE [lease=ID]`, `delete KEY [end=END]`, `compact REVISION` | one write |
//! | `write ops(…)` | several changes in one write |
//! | `get KEY [end=END] [at=REVISION]` | reads a range |
//! | `changes REVISION` | lists the events from that revision on |
//! | `versions KEY`, `lease_keys ID` | list what the indexes hold |
//! | `publish` | publishes the writes that had the flag `unpublished` |
//! | `pin`, `unpin` | take and drop the view that `get … pinned` reads |
//! | `save`, `gc`, `reopen` | persist, collect all garbage, restart without saving |

use std::sync::Arc;

use bytes::Bytes;
use pontoon_test::script::{self, Args, format_event, format_kv, outline};

use super::{KeyRange, NEVER_COMPACTED, Options, Store, Versions, View, Write};
use crate::storage::{Engine, MemoryEngine};

#[test]
fn output_matches_the_scripts() {
    let new = || Runner {
        store: open(Arc::new(MemoryEngine::default())),
        pinned: None,
    };
    script::run_all("src/mvcc/testscripts", new, Runner::execute);
}

struct Runner {
    store: Arc<Store>,
    pinned: Option<View>,
}

/// Opens a store that evicts versions from memory as soon as they are saved.
fn open(engine: Arc<dyn Engine>) -> Arc<Store> {
    let options = Options {
        recent_bytes: 0,
        ..Options::small()
    };
    Store::open(engine, options).unwrap().0
}

impl Runner {
    fn execute(&mut self, args: &mut Args) -> String {
        let name = args.word();
        match name.as_str() {
            "get" => return self.get(args),
            "changes" => {
                let changes = self.store.view().changes(args.number(), 0).unwrap();
                let heading = format!("changes up to revision {}", changes.last);
                return outline(heading, changes.events.iter().map(format_event));
            }
            "versions" => return self.versions(&args.word()),
            "lease_keys" => return format!("{:?}", self.store.lease_keys(args.number()).unwrap().0),
            "publish" => self.store.publish(Bytes::new()),
            "pin" => self.pinned = Some(self.store.view()),
            "unpin" => self.pinned = None,
            "save" => _ = self.store.persister().save().unwrap(),
            "gc" => {
                let persister = self.store.persister();
                while persister.gc_step(1).unwrap() {}
                return format!("gc: collected up to revision {}", self.store.gc_revision());
            }
            "reopen" => self.store = open(self.store.engine()),
            _ => {
                let mut write = self.store.write();
                change(&mut write, &name, args);
                write.finish();
                if !args.flag("unpublished") {
                    self.store.publish(Bytes::new());
                }
            }
        }
        let view = self.store.view();
        match view.compacted() {
            NEVER_COMPACTED => format!("{name}: revision={}", view.revision()),
            compacted => format!("{name}: revision={} compacted={compacted}", view.revision()),
        }
    }

    fn get(&self, args: &mut Args) -> String {
        let latest = self.store.view();
        let pinned = args.flag("pinned").then(|| self.pinned.as_ref().unwrap());
        let view = pinned.unwrap_or(&latest);
        let at = args.option("at").unwrap_or(view.revision());
        let (key, end) = args.key_range();
        let found = view.handles(key, end, at);
        let pairs = found.iter().map(|handle| format_kv(&view.load(*handle).unwrap()));
        outline(format!("get at {at}: count={}", found.len()), pairs)
    }

    fn versions(&self, key: &str) -> String {
        let mut output = format!("versions of {key}:");
        if let Some(versions) = self.store.read().index.get(key.as_bytes()) {
            for meta in versions.readable_since(NEVER_COMPACTED, <[_]>::to_vec) {
                let kind = if meta.is_tombstone() { "(tombstone)" } else { "" };
                output += &format!(" {}.{}{kind}", meta.revision.main, meta.revision.sub);
            }
        }
        output
    }
}

fn change(write: &mut Write<'_>, name: &str, args: &mut Args) {
    match name {
        "put" => write.put(
            args.word().into(),
            args.word().into(),
            args.option("lease").unwrap_or(0),
        ),
        "delete" => {
            let (key, end) = args.key_range();
            write.delete_range(&KeyRange::new(&key, &end));
        }
        "compact" => write.compact(args.number()),
        "write" => {
            for mut op in args.list("ops", std::mem::take) {
                change(write, &op.word(), &mut op);
            }
        }
        _ => panic!("unknown command {name}"),
    }
}
