// A selection is the unit of undo: {writers, prefix, range, target, keepAfter} selects those writers' changes to
// the range after the revision `target`, up to `keepAfter`. This module reads them from the history.

import { errorOf } from "./gateway.js";
import { spanRange } from "./key-bytes.js";
import { parseUndoId, resolve } from "./undo-rule.js";
import { checkNames, describeWriter, isEveryone, selects, writersOf } from "./writers.js";

/** A step names this many of the writers whose changes it discards. */
const MAX_WRITERS = 10;

export const selectGroup = ({ newest, oldest, prefix, firstKey, lastKey, puts, deletes }) => ({
  writers: writersOf(newest),
  prefix,
  range: spanRange(firstKey, lastKey),
  target: oldest.revision - 1n,
  keepAfter: newest.revision,
  changeCount: puts + deletes,
});

/** Reads one page of the changes after a revision, newest first. */
async function readChanges(gateway, range, after, options = {}) {
  const request = { ...range, min_revision: String(after + 1n), keys_only: true, ...options };
  const { changes = [], more, ...page } = await gateway.call("/v3/history/list", request);
  const parse = ({ kv, deleted, stamp, author_hidden: isHidden }) => ({
    key: atob(kv.key),
    revision: BigInt(kv.mod_revision),
    kv,
    deleted,
    stamp,
    isHidden,
    isExpiry: stamp?.cause === "LEASE_EXPIRED",
    undo: parseUndoId(stamp?.label),
  });
  const last = changes.at(-1);
  return {
    changes: changes.map(parse),
    next: more && { before_revision: last.kv.mod_revision, before_sub_revision: last.sub_revision },
    compacted: BigInt(page.compact_revision ?? 0),
    recordsLabels: Boolean(page.records_labels),
  };
}

/** Yields the pages of all changes after a revision, up to `last`. */
async function* readPages(gateway, range, after, last, options) {
  for (let next = { before_revision: String(last + 1n) }; next; ) {
    const page = await readChanges(gateway, range, after, { ...options, ...next });
    if (page.compacted > after) throw errorOf("HistoryLost", `revision ${after} is compacted`);
    yield page;
    next = page.next;
  }
}

/** Resolves to the selected keys in order, or to null if that takes more than `maxPages` requests. Each has
 * `olderRevision` and `olderUntil`, between which the state to restore was current, and `later`, its last
 * change in the interval if that is not selected. Earlier undos count as ordinary writes here. */
export async function selectedKeys(gateway, { writers, range, target, keepAfter }, maxPages) {
  const traces = new Map();
  const stamps = new Map();
  let pages = 0;
  for await (const { changes } of readPages(gateway, range, target, keepAfter)) {
    if ((pages += 1) > maxPages) return null;
    for (const change of changes) {
      const { key } = change;
      const trace = traces.get(key) ?? { key };
      traces.set(key, trace);
      const isSelected = selects(writers, change);
      if (isSelected) stamps.set(describeWriter(change), change.stamp ?? {});
      if (trace.isBaseFinal) continue;
      if (isSelected) {
        // An expiry belongs to the put before it.
        Object.assign(trace, { olderRevision: target, olderUntil: change.revision - 1n });
        if (isEveryone(writers) && (trace.discarded ??= new Set()).size < MAX_WRITERS)
          trace.discarded.add(describeWriter(change));
      } else if (trace.olderUntil) {
        if (trace.olderRevision === target) trace.olderRevision = change.revision;
        Object.assign(trace, { isBaseFinal: !change.isExpiry, followsUndo: Boolean(change.undo) });
      } else trace.later ??= change;
    }
  }
  await checkNames(gateway, writers, [...stamps.values()]);
  return [...traces.values()].filter((trace) => trace.olderUntil).sort((a, b) => (a.key < b.key ? -1 : 1));
}

/** Applies the full rule to one key, for which it reads the values of its changes up to the revision `now`. */
export async function resolveKey(gateway, { writers, target, keepAfter }, key, now) {
  const changes = [];
  let compacted;
  const read = async (after, last) => {
    for await (const page of readPages(gateway, { key: btoa(key) }, after, last, { keys_only: false })) {
      changes.push(...page.changes);
      compacted = page.compacted;
    }
  };
  await read(target, now);
  const lowest = changes.reduce((low, { undo }) => (undo && undo.after < low ? undo.after : low), target);
  const start = [compacted, 1n].reduce((high, bound) => (bound > high ? bound : high), lowest);
  if (start < target) await read(start, target);
  // An undo replaces a lease that has ended.
  const stateOf = (kv) => (kv ? `${Boolean(kv.lease)} ${kv.value ?? ""}` : null);
  const entry = (change) => {
    const { revision, undo, isExpiry } = change;
    const isSelected = revision > target && revision <= keepAfter && selects(writers, change);
    // The source of an older undo may be a change that is not retained.
    const role = isSelected ? "selected" : isExpiry ? "expiry" : undo?.after >= start ? "undo" : "other";
    return { revision, role, after: undo?.after, state: stateOf(!change.deleted && change.kv) };
  };
  const { kvs = [] } = await gateway.call("/v3/kv/range", { key: btoa(key), revision: String(start) });
  return resolve([
    { revision: start, role: "other", state: stateOf(kvs[0]) },
    ...changes.reverse().map(entry),
  ]);
}

/** Without labels, an undo cannot be distinguished from other writes. */
export async function requireLabels(gateway, { range }) {
  const { recordsLabels } = await readChanges(gateway, { key: range.key }, 0n, { before_revision: "1" });
  if (!recordsLabels) throw errorOf("NoLabels", "the cluster is below feature level 7: finish its upgrade");
}

/** Maps those of the sorted `keys` that changed after a revision, and before `end` if that is set, to their
 * last change. A read or a guard would miss a key that was created and deleted again. Without an `end`, a
 * write depends on the result, so compacted history is an error. */
export async function changedSince(gateway, keys, after, end = 0n) {
  if (keys.length === 0) return new Map();
  const range = spanRange(keys[0], keys.at(-1));
  const options = { before_revision: String(end) };
  const { changes, next, compacted } = await readChanges(gateway, range, after, options);
  if (!end && compacted > after) throw errorOf("HistoryLost", `revision ${after} is compacted`);
  const latest = new Map(changes.reverse().map((change) => [change.key, change]));
  const changed = new Map(keys.filter((key) => latest.has(key)).map((key) => [key, latest.get(key)]));
  if (!next) return changed;
  // Halving the range gets past a busy key sooner than reading all of its changes.
  const rest = keys.filter((key) => !latest.has(key));
  const half = rest.length >> 1;
  const first = await changedSince(gateway, rest.slice(0, half), after, end);
  return new Map([...changed, ...first, ...(await changedSince(gateway, rest.slice(half), after, end))]);
}
