// A selection is the unit of undo: {author, prefix, range, target, keepAfter} selects the author's changes to
// the range after the revision `target`, up to `keepAfter`. An empty author selects everyone's changes.
//
// The rule is that of `pontoon revert --author` (revert/selection.rs): restore a key only if its latest
// change is selected, and go back only as far as the last change that is not.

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
async function readChanges(gateway, range, after, end = {}) {
  const request = { ...range, ...end, min_revision: String(after + 1n), keys_only: true };
  return { changes: [], ...(await gateway.call("/v3/history/list", request)) };
}

/** Resolves to {key, author, isOverwritten, olderRevision} for each selected key, in key order. `author` made
 * the key's last change in the interval. Resolves to null if that takes more than `maxPages` requests. */
export async function selectedKeys(gateway, { author, range, target, keepAfter }, maxPages) {
  const traces = new Map();
  let end = { before_revision: String(keepAfter + 1n) };
  for (let pages = 0; end; pages += 1) {
    if (pages === maxPages) return null;
    const page = await readChanges(gateway, range, target, end);
    if (BigInt(page.compact_revision ?? 0) > target) throw new Error(`revision ${target} is compacted`);
    for (const { kv, stamp } of page.changes) {
      const key = atob(kv.key);
      const trace = traces.get(key) ?? { key, author: authorOf(stamp) };
      traces.set(key, trace);
      if (isBy(stamp, author)) trace.isSelected = true;
      else if (trace.isSelected) trace.olderRevision ??= kv.mod_revision;
      else trace.isOverwritten = true;
    }
    const last = page.changes.at(-1);
    end = page.more && { before_revision: last.kv.mod_revision, before_sub_revision: last.sub_revision };
  }
  return [...traces.values()]
    .filter((trace) => trace.isSelected)
    .map((trace) => ({ olderRevision: target, ...trace }))
    .sort((a, b) => (a.key < b.key ? -1 : 1));
}

/** Maps those of the sorted `keys` that changed after a revision to their last author. A read or a guard
 * would miss a key that was created and deleted again. */
export async function changedSince(gateway, keys, after) {
  if (keys.length === 0) return new Map();
  const { changes, more } = await readChanges(gateway, spanRange(keys[0], keys.at(-1)), after);
  const authors = new Map(changes.reverse().map(({ kv, stamp }) => [atob(kv.key), authorOf(stamp)]));
  const changed = new Map(keys.filter((key) => authors.has(key)).map((key) => [key, authors.get(key)]));
  if (!more) return changed;
  // Halving the range gets past a busy key sooner than reading all of its changes.
  const rest = keys.filter((key) => !authors.has(key));
  const half = rest.length >> 1;
  const first = await changedSince(gateway, rest.slice(0, half), after);
  return new Map([...changed, ...first, ...(await changedSince(gateway, rest.slice(half), after))]);
}
