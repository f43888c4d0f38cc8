// A selection is the unit of undo: {author, prefix, range, target, keepAfter} selects the author's changes to
// the range after the revision `target`, up to `keepAfter`. An empty author selects everyone's changes.
//
// The rule is that of `pontoon revert --author` (revert/selection.rs): restore a key only if its latest
// change is selected, and go back only as far as the last change that is not. The expiry of a lease, and
// the user's own undo of later changes, do not count as changes.

import { spanRange } from "./key-bytes.js";

/** The most specific name of an author: a user, a client, or USER@CLIENT. */
export const authorOf = ({ user, client } = {}) => [user, client].filter(Boolean).join("@");

export const isBy = (stamp = {}, name) => !name || [stamp.user, stamp.client, authorOf(stamp)].includes(name);

export const selectGroup = ({ newest, oldest, prefix, firstKey, lastKey, puts, deletes }) => ({
  author: newest.author,
  prefix,
  range: spanRange(firstKey, lastKey),
  target: oldest.revision - 1n,
  keepAfter: newest.revision,
  changeCount: puts + deletes,
});

/** Reads one page of the changes after a revision, newest first. */
async function readChanges(gateway, range, after, options = {}) {
  const request = { ...range, min_revision: String(after + 1n), keys_only: true, ...options };
  const { changes = [], caller, more, ...page } = await gateway.call("/v3/history/list", request);
  const parse = ({ kv, deleted, stamp }) => {
    const isExpiry = stamp?.cause === "LEASE_EXPIRED";
    const isOwn = caller && stamp && stamp.user === caller.user && stamp.client === caller.client;
    return { key: atob(kv.key), kv, deleted, stamp, isExpiry, isOthers: !isExpiry && !isOwn };
  };
  const last = changes.at(-1);
  return {
    changes: changes.map(parse),
    next: more && { before_revision: last.kv.mod_revision, before_sub_revision: last.sub_revision },
    compacted: BigInt(page.compact_revision ?? 0),
  };
}

/** Yields the pages of all changes after a revision, up to `last`. */
async function* readPages(gateway, range, after, last, options) {
  for (let next = { before_revision: String(last + 1n) }; next; ) {
    const page = await readChanges(gateway, range, after, { ...options, ...next });
    if (page.compacted > after) throw new Error(`revision ${after} is compacted`);
    yield page.changes;
    next = page.next;
  }
}

/** Resolves to {key, selected, later, olderRevision} for each selected key, in key order. `selected` is its
 * last selected change, and `later` its last change in the interval if that is another one. Resolves to null
 * if that takes more than `maxPages` requests. */
export async function selectedKeys(gateway, { author, range, target, keepAfter }, maxPages) {
  const traces = new Map();
  let pages = 0;
  for await (const changes of readPages(gateway, range, target, keepAfter)) {
    if ((pages += 1) > maxPages) return null;
    for (const change of changes) {
      const { key } = change;
      const trace = traces.get(key) ?? { key };
      traces.set(key, trace);
      if (trace.isBaseFinal) continue;
      if (isBy(change.stamp, author)) {
        trace.selected ??= change;
        // An expiry belongs to the put before it.
        trace.base = null;
      } else if (trace.selected) {
        trace.base ??= change.kv.mod_revision;
        trace.isBaseFinal = !change.isExpiry;
      } else trace.later ??= change;
    }
  }
  return [...traces.values()]
    .filter((trace) => trace.selected)
    .map(({ key, selected, later, base }) => ({ key, selected, later, olderRevision: base ?? target }))
    .sort((a, b) => (a.key < b.key ? -1 : 1));
}

/** Whether restoring a key would discard another author's write. */
export async function isOverwritten(gateway, { author }, { key, selected, later }) {
  if (!later) return false;
  // The author's own undo of another write looks like a repetition of the selected change.
  if (!author || later.isOthers || (!later.isExpiry && isBy(later.stamp, author))) return true;
  const [first, last] = [selected, later].map(({ kv }) => BigInt(kv.mod_revision));
  const stateOf = ({ deleted, kv }) => [deleted, kv.lease, kv.value].join();
  let current;
  let depth = 0;
  // An expiry has left no write that could be lost.
  let hasWriteToUndo = later.isExpiry;
  let hasOnlyExpired = true;
  const pages = readPages(gateway, { key: btoa(key) }, first - 1n, last, { keys_only: false });
  for await (const changes of pages) {
    for (const change of changes) {
      const isCurrent = stateOf(change) === (current ??= stateOf(change));
      if (BigInt(change.kv.mod_revision) === first) return !hasOnlyExpired && !(isCurrent && hasWriteToUndo);
      // A write that changed nothing is not an undo.
      if (isCurrent && (change.isOthers || depth === 1)) return true;
      depth += 1;
      hasWriteToUndo ||= change.isOthers;
      hasOnlyExpired &&= change.isExpiry;
    }
  }
  return true;
}

/** Maps those of the sorted `keys` that changed after a revision, and before `end` if that is set, to their
 * last change. A read or a guard would miss a key that was created and deleted again. Without an `end`, a
 * write depends on the result, so compacted history is an error. */
export async function changedSince(gateway, keys, after, end = 0n) {
  if (keys.length === 0) return new Map();
  const range = spanRange(keys[0], keys.at(-1));
  const options = { before_revision: String(end) };
  const { changes, next, compacted } = await readChanges(gateway, range, after, options);
  if (!end && compacted > after) throw new Error(`revision ${after} is compacted`);
  const latest = new Map(changes.reverse().map((change) => [change.key, change]));
  const changed = new Map(keys.filter((key) => latest.has(key)).map((key) => [key, latest.get(key)]));
  if (!next) return changed;
  // Halving the range gets past a busy key sooner than reading all of its changes.
  const rest = keys.filter((key) => !latest.has(key));
  const half = rest.length >> 1;
  const first = await changedSince(gateway, rest.slice(0, half), after, end);
  return new Map([...changed, ...first, ...(await changedSince(gateway, rest.slice(half), after, end))]);
}
