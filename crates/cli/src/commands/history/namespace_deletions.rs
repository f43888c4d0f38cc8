//! Finds the deletions of Kubernetes namespaces in the history of the Namespace objects.
//!
//! A deletion begins with the put that gives the Namespace a `deletionTimestamp`. The controller manager then
//! deletes its objects, one per revision, and finally the Namespace.

use std::collections::{BTreeMap, HashMap};

use pontoon_client::{Client, ClientError};
use pontoon_proto::pb::pontoon::client::Change;

use super::search::{for_each_change, list_request};
use crate::commands::KeyRange;
use crate::kubernetes::keys::{self, Place};
use crate::kubernetes::{Object, Unreadable};
use crate::terminal::shown::shown;

pub struct Deletion {
    pub name: String,
    /// The first revision of the deletion, or the first that is known.
    pub began: i64,
    /// The time of that revision, or 0 if it is not recorded.
    pub time_ms: i64,
    /// The revision that removed the Namespace object.
    ended: Option<i64>,
}

impl Deletion {
    /// Whether a change is part of this deletion.
    pub fn includes(&self, revision: i64, key: &[u8]) -> bool {
        let prefix = keys::DEFAULT_PREFIX;
        (self.began..=self.ended.unwrap_or(i64::MAX)).contains(&revision)
            && (Place::of(prefix, key).is_some_and(|place| place.namespace == Some(&self.name))
                || key == keys::namespace(prefix, &self.name).as_bytes())
    }

    pub fn describe(&self) -> String {
        let name = shown(&self.name);
        let state = if self.ended.is_some() {
            "deleted"
        } else {
            "being deleted"
        };
        format!(
            "namespace {name} {state}, from revision {}; see pontoon restore-namespace {name}",
            self.began
        )
    }
}

/// The versions of some Namespace objects, by revision and key, with their times. A delete has no object.
#[derive(Default)]
pub struct Versions {
    objects: BTreeMap<(i64, Vec<u8>), (Option<Object>, i64)>,
    pub unreadable: Option<Unreadable>,
    pub compacted: i64,
}

impl Versions {
    /// Reads the versions that the cluster retains.
    pub async fn read(client: &Client, range: &KeyRange) -> Result<Versions, ClientError> {
        let request = list_request(range, 0..0);
        let mut versions = Versions::default();
        versions.compacted = for_each_change(client, request, |change| versions.add(change)).await?;
        Ok(versions)
    }

    pub fn add(&mut self, change: Change) {
        let pair = change.kv.unwrap_or_default();
        let object = if change.deleted {
            Ok(None)
        } else {
            Object::read(&pair.key, &pair.value)
        };
        match object {
            Ok(object) => {
                let object = object.filter(|object| object.is("Namespace"));
                self.objects.insert(
                    (pair.mod_revision, pair.key.to_vec()),
                    (object, change.stamp.unwrap_or_default().time_ms),
                );
            }
            Err(reason) => self.unreadable = Some(reason),
        }
    }

    /// Oldest first.
    pub fn deletions(&self) -> Vec<Deletion> {
        let mut deletions = Vec::<Deletion>::new();
        let mut previous = HashMap::new();
        for ((revision, key), (object, time_ms)) in &self.objects {
            let before = previous.insert(key, object.as_ref()).flatten();
            let is_live = |object: Option<&Object>| object.is_some_and(|object| !object.is_being_deleted);
            let is_marked = |object: Option<&Object>| object.is_some_and(|object| object.is_being_deleted);
            let after = object.as_ref();
            let Some(name) = after.or(before).map(|object| &object.name) else {
                continue;
            };
            // A client of the store can also delete the key without marking the object.
            if !is_live(after) && !is_marked(before) {
                deletions.push(Deletion {
                    name: name.clone(),
                    began: *revision,
                    time_ms: *time_ms,
                    ended: None,
                });
            }
            if !is_marked(after)
                && let Some(deletion) = deletions.iter_mut().rfind(|deletion| deletion.name == *name)
            {
                deletion.ended.get_or_insert(*revision);
            }
        }
        deletions
    }
}
