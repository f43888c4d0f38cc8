//! Decides which objects of a namespace to restore, and in which order. This module has no I/O.
//!
//! | the object is now | the plan |
//! |---|---|
//! | absent | creates it |
//! | being deleted | deletes and creates it, because watchers never expect a `deletionTimestamp` to disappear |
//! | present, with the same UID | keeps it |
//! | present, with another UID | skips it |
//!
//! It also skips an object that was already being deleted, a Service whose address another Service now has, and an
//! object whose owners are all skipped, which the garbage collector would delete.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;
use pontoon_proto::pb::mvccpb::KeyValue;

use crate::kubernetes::keys::{self, Place};
use crate::kubernetes::{Address, Object, Unreadable};

/// The location of a namespace in the store.
pub struct Namespace {
    /// The prefix of all keys of the API server, with its final slash.
    pub prefix: String,
    /// The key of the Namespace object.
    pub key: String,
    name: String,
}

impl Namespace {
    pub fn new(etcd_prefix: &str, name: &str) -> Namespace {
        // The API server also adds a missing first slash.
        let prefix = format!("/{}/", etcd_prefix.trim_matches('/')).replace("//", "/");
        Namespace {
            key: keys::namespace(&prefix, name),
            prefix,
            name: name.to_string(),
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        let is_inside = |place: Place<'_>| place.namespace == Some(&self.name) && !place.is_event();
        key == self.key.as_bytes() || Place::of(&self.prefix, key).is_some_and(is_inside)
    }

    /// Whether a delete of this key is worth a warning. Pods come and go all the time.
    pub fn has_lasting(&self, key: &[u8]) -> bool {
        let is_lasting = |place: Place<'_>| place.namespace.is_some() && !place.is_pod();
        self.contains(key) && Place::of(&self.prefix, key).is_some_and(is_lasting)
    }

    /// Whether a plan can depend on this key.
    pub fn is_relevant(&self, key: &[u8]) -> bool {
        let is_shared = |place: Place<'_>| place.namespace.is_none() || place.is_service();
        self.contains(key) || Place::of(&self.prefix, key).is_some_and(is_shared)
    }
}

pub struct Stored {
    pub object: Object,
    /// Empty outside the namespace.
    pub value: Bytes,
    mod_revision: i64,
}

/// The relevant objects at one revision.
#[derive(Default)]
pub struct State {
    pub revision: i64,
    /// Includes the Namespace object.
    inside: BTreeMap<Bytes, Stored>,
    /// Cluster-wide objects, and the Services of other namespaces.
    outside: BTreeMap<Bytes, Stored>,
}

impl State {
    pub fn new(revision: i64) -> State {
        State {
            revision,
            ..State::default()
        }
    }

    /// Fails if the pair is in the namespace and cannot be read.
    pub fn add(&mut self, namespace: &Namespace, pair: &KeyValue) -> Result<(), Unreadable> {
        if !namespace.is_relevant(&pair.key) {
            return Ok(());
        }
        let is_inside = namespace.contains(&pair.key);
        let object = match Object::read(&pair.key, &pair.value) {
            Ok(Some(object)) => object,
            Ok(None) if is_inside => return Err(Unreadable::UnknownFormat),
            Err(reason) if is_inside => return Err(reason),
            _ => return Ok(()),
        };
        let (objects, value) = if is_inside {
            (&mut self.inside, &pair.value[..])
        } else {
            (&mut self.outside, &[][..])
        };
        // Copies, because a slice would keep its whole page in memory.
        let stored = Stored {
            object,
            value: Bytes::copy_from_slice(value),
            mod_revision: pair.mod_revision,
        };
        objects.insert(Bytes::copy_from_slice(&pair.key), stored);
        Ok(())
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Refusal {
    DidNotExist,
    WasBeingDeleted,
    CreatedAgain,
    /// Objects that are missing from an active namespace may have been deleted on purpose.
    IsActive,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    Create,
    /// First deletes the version with this mod revision.
    Replace(i64),
    Keep,
    Skip(String),
}

pub struct Step<'a> {
    pub key: &'a Bytes,
    pub stored: &'a Stored,
    pub action: Action,
}

pub struct Plan<'a> {
    /// In the order of the writes.
    pub steps: Vec<Step<'a>>,
    /// The objects that the restored ones need, and that are gone, going or taken. Each has the reason.
    pub gone: BTreeMap<String, String>,
}

impl<'a> Plan<'a> {
    pub fn new(
        namespace: &Namespace,
        then: &'a State,
        now: &State,
        resumes: bool,
    ) -> Result<Plan<'a>, Refusal> {
        let own = namespace.key.as_bytes();
        let former = &then.inside.get(own).ok_or(Refusal::DidNotExist)?.object;
        match now.inside.get(own).map(|stored| &stored.object) {
            _ if former.is_being_deleted => return Err(Refusal::WasBeingDeleted),
            Some(current) if current.uid != former.uid => return Err(Refusal::CreatedAgain),
            Some(current) if !current.is_being_deleted && !resumes => return Err(Refusal::IsActive),
            _ => {}
        }
        let mut addresses = HashMap::new();
        for Stored { object, .. } in now.outside.values().chain(now.inside.values()) {
            addresses.extend(object.addresses.iter().map(|address| (address, object)));
        }
        let mut skipped = HashSet::new();
        let mut steps = Vec::new();
        for (key, stored) in owners_first(then) {
            let object = &stored.object;
            let has_no_owner =
                !object.owners.is_empty() && object.owners.iter().all(|owner| skipped.contains(&owner.uid));
            let action = match decide(object, now.inside.get(key), &addresses) {
                Action::Create | Action::Replace(_) if has_no_owner => {
                    Action::Skip("its owner is skipped".into())
                }
                action => action,
            };
            if matches!(action, Action::Skip(_)) {
                skipped.insert(&object.uid);
            }
            steps.push(Step { key, stored, action });
        }
        let gone = find_gone(&steps, then, now);
        Ok(Plan { steps, gone })
    }

    pub fn writes(&self) -> impl Iterator<Item = &Step<'a>> {
        (self.steps.iter()).filter(|step| matches!(step.action, Action::Create | Action::Replace(_)))
    }
}

/// `addresses` maps the addresses that are in use to their Services.
fn decide(object: &Object, now: Option<&Stored>, addresses: &HashMap<&Address, &Object>) -> Action {
    let mut holders = object
        .addresses
        .iter()
        .filter_map(|address| addresses.get_key_value(address));
    match (now, holders.find(|(_, holder)| holder.uid != object.uid)) {
        _ if object.is_being_deleted => Action::Skip("had a deletionTimestamp".into()),
        (Some(now), _) if now.object.uid != object.uid => Action::Skip("has another UID now".into()),
        (Some(now), _) if !now.object.is_being_deleted => Action::Keep,
        (_, Some((address, holder))) => Action::Skip(format!("{holder} now has its {address}")),
        (Some(now), None) => Action::Replace(now.mod_revision),
        (None, None) => Action::Create,
    }
}

fn find_gone(steps: &[Step<'_>], then: &State, now: &State) -> BTreeMap<String, String> {
    let restored = Vec::from_iter(
        steps
            .iter()
            .filter(|step| !matches!(step.action, Action::Skip(_))),
    );
    let is_live = |stored: &&Stored| !stored.object.is_being_deleted;
    let current = now.inside.values().chain(now.outside.values()).filter(is_live);
    let planned = steps.iter().map(|step| step.stored);
    let known = HashSet::<&String>::from_iter(current.chain(planned).map(|stored| &stored.object.uid));
    let mut gone = BTreeMap::new();
    for Step { stored, .. } in &restored {
        // An owner may have been deleted before the namespace, so that neither state has it.
        for owner in stored
            .object
            .owners
            .iter()
            .filter(|owner| !known.contains(&owner.uid))
        {
            let reason = format!(
                "owner of {}, which Kubernetes will delete without it",
                stored.object
            );
            gone.entry(owner.title.clone()).or_insert(reason);
        }
    }
    for (key, Stored { object: former, .. }) in &then.outside {
        let current = now.outside.get(key).filter(is_live).map(|stored| &stored.object);
        let has_lost = |step: &&&Step<'_>| {
            let needs = |other| step.stored.object.needs(step.key, other);
            needs(former) && !current.is_some_and(needs)
        };
        if current != Some(former)
            && let Some(step) = restored.iter().find(has_lost)
        {
            let state = if current.is_some() {
                ", but bound to another claim"
            } else {
                ""
            };
            let reason = format!("needed by {}{state}", step.stored.object);
            gone.entry(former.to_string()).or_insert(reason);
        }
    }
    gone
}

/// The objects in the namespace, each after its owners. The Namespace is first. Pods are as late as possible, so that
/// they find their Secrets and volumes.
fn owners_first(state: &State) -> Vec<(&Bytes, &Stored)> {
    let mut remaining = Vec::from_iter(&state.inside);
    remaining.sort_by_key(|(_, stored)| !stored.object.is("Namespace"));
    let mut ordered = Vec::new();
    while !remaining.is_empty() {
        let pending = HashSet::<&String>::from_iter(remaining.iter().map(|(_, stored)| &stored.object.uid));
        let has_owners = |object: &Object| !object.owners.iter().any(|owner| pending.contains(&owner.uid));
        // 0 is the most urgent. Only objects in a cycle of owners stay at 2.
        let rank = |stored: &Stored| match &stored.object {
            object if !has_owners(object) => 2,
            object => u8::from(object.is("Pod")),
        };
        let lowest = remaining.iter().map(|(_, stored)| rank(stored)).min();
        ordered.extend(remaining.extract_if(.., |(_, stored)| Some(rank(stored)) == lowest));
    }
    ordered
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Each object is its kind, its UID, and optionally its owner. `!` after the kind marks it as being deleted. The
    /// name is the UID's first letter.
    fn state(objects: &[&str]) -> State {
        let mut state = State::new(1);
        for object in objects {
            let words = Vec::from_iter(object.split(' '));
            let (kind, name) = (words[0].trim_end_matches('!'), &words[1][..1]);
            let namespace = if matches!(kind, "Namespace" | "Node") {
                ""
            } else {
                "n"
            };
            let value = json!({"apiVersion": "v1", "kind": kind, "metadata": {
                "name": name, "namespace": namespace, "uid": words[1],
                "deletionTimestamp": words[0].ends_with('!').then_some("now"),
                "ownerReferences": Vec::from_iter(words[2..].iter().map(|uid| json!({"uid": uid, "kind": "Gone", "name": uid}))),
            }});
            let key = format!("/registry/{}s/{namespace}/{name}", kind.to_lowercase());
            let pair = KeyValue {
                key: key.replace("//", "/").into(),
                value: value.to_string().into(),
                ..KeyValue::default()
            };
            state.add(&Namespace::new("registry", "n"), &pair).unwrap();
        }
        state
    }

    fn plan(then: &[&str], now: &[&str], resumes: bool) -> Result<String, Refusal> {
        let then = state(then);
        let plan = Plan::new(&Namespace::new("/registry/", "n"), &then, &state(now), resumes)?;
        let step = |step: &Step<'_>| {
            format!(
                "{} {}",
                &format!("{:?}", step.action)[..4],
                step.stored.object.uid
            )
        };
        Ok(Vec::from_iter(plan.steps.iter().map(step).chain(plan.gone.keys().cloned())).join(", "))
    }

    #[test]
    fn owners_precede_dependents_and_pods_are_late() {
        let then = [
            "Claim c p",
            "Pod p r",
            "Rs r w",
            "Secret s r",
            "Web w",
            "Namespace n",
            "A a b",
            "B b a",
        ];
        assert_eq!(
            plan(&then, &[], false).unwrap(),
            "Crea n, Crea w, Crea r, Crea s, Crea p, Crea c, Crea a, Crea b"
        );
    }

    #[test]
    fn no_plan_changes_a_uid_or_restores_a_marked_object_or_an_orphan() {
        for (then, now, expected) in [
            ("Web w", "Event e", "Crea w, Crea p"),
            ("Web w", "Web w", "Keep w, Crea p"),
            ("Web w", "Web! w", "Repl w, Crea p"),
            ("Web w", "Web w2", "Skip w, Skip p"),
            ("Web w", "Web! w2", "Skip w, Skip p"),
            ("Web! w", "Event e", "Skip w, Skip p"),
            ("Web! w", "Web! w", "Skip w, Skip p"),
            ("Node w", "Node w", "Crea p"),
            ("Node w", "Node! w", "Crea p, Gone w"),
            ("Node w", "Node w2", "Crea p, Gone w"),
            ("Node x", "Event e", "Crea p, Gone w"),
        ] {
            let steps = plan(
                &["Namespace n", "Event e", "Pod p w", then],
                &["Namespace! n", now],
                false,
            );
            assert_eq!(steps.unwrap(), format!("Repl n, {expected}"), "{then} -> {now}");
        }
    }

    #[test]
    fn only_a_deleted_namespace_is_restored() {
        let live = ["Namespace n"];
        assert_eq!(plan(&[], &[], false), Err(Refusal::DidNotExist));
        assert_eq!(plan(&["Namespace! n"], &[], false), Err(Refusal::WasBeingDeleted));
        assert_eq!(plan(&live, &["Namespace n2"], true), Err(Refusal::CreatedAgain));
        assert_eq!(plan(&live, &live, false), Err(Refusal::IsActive));
        assert_eq!(plan(&live, &live, true).unwrap(), "Keep n");
    }
}
