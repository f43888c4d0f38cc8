// Plans and applies a revert by the rules of `pontoon revert` (crates/cli/src/commands/history/revert).
//
// Keys that had or have a lease are skipped, and so are keys that changed after `keepAfter`. Undoing revision
// N is therefore a revert to N - 1 that keeps the changes after N. The candidates come from the history, so
// the browser downloads only the keys that changed, however large the prefix is.

import { spanRange } from "./key-bytes.js";
import { ChangeList } from "./key-changes.js";
import { compareKeys, exceedsLimit } from "./key-reads.js";

/** Larger plans are left to the command line. */
const MAX_KEYS = 1000;
const MAX_BYTES = 8 << 20;
const MAX_HISTORY_PAGES = 10;
/** A range with more changes than this is searched in halves. */
const PROBE_CHANGES = 200;

function changesBetween(gateway, range, after, upTo) {
  return new ChangeList(gateway, {
    ...range,
    min_revision: String(after + 1n),
    before_revision: String(upTo + 1n),
    keys_only: true,
  });
}

/** Loads the next page of a list, and returns the keys of all its pages. */
async function loadKeys(list, limit) {
  await list.loadPage(limit);
  if (list.error) throw list.error;
  return new Set(list.changes.map((change) => change.key));
}

/** The sorted keys of a list, or null if there are too many. */
async function candidates(list) {
  for (let page = 0; page < MAX_HISTORY_PAGES; page += 1) {
    const keys = await loadKeys(list, MAX_KEYS);
    if (keys.size > MAX_KEYS) break;
    if (!list.more) return [...keys].sort();
  }
  return null;
}

/** Selects the sorted `keys` that changed between two revisions. Comparing the two states would miss a key
 * that was created and deleted again. */
async function changedKeys(gateway, keys, after, upTo) {
  if (keys.length === 0 || after === upTo) return [];
  const list = changesBetween(gateway, spanRange(keys[0], keys.at(-1)), after, upTo);
  const changed = await loadKeys(list, PROBE_CHANGES);
  if (!list.more || keys.length === 1) return keys.filter((key) => changed.has(key));
  const half = keys.length >> 1;
  const first = await changedKeys(gateway, keys.slice(0, half), after, upTo);
  return first.concat(await changedKeys(gateway, keys.slice(half), after, upTo));
}

function decide({ older, newer }, hasChanged) {
  if (newer?.lease) return { action: "skip", reason: "has a lease" };
  if (older?.lease) return { action: "skip", reason: "had a lease" };
  if (hasChanged) return { action: "skip", reason: "has changed since" };
  return { action: !older ? "delete" : newer ? "update" : "create" };
}

/** Plans to restore `range` to the revision `target`. Adds `steps`, which is null if the plan is too large to
 * compute, and the `writes` among them. */
export async function planRevert(gateway, scope) {
  const { range, target } = scope;
  // This read fails if the target is compacted, in which case the history is incomplete.
  const { header } = await gateway.call("/v3/kv/range", {
    key: range.key,
    revision: String(target),
    count_only: true,
  });
  const now = BigInt(header.revision);
  const plan = { keepAfter: now, ...scope, steps: null, writes: [] };
  const keys = await candidates(changesBetween(gateway, range, target, plan.keepAfter));
  if (!keys) return plan;
  const changed = new Set(await changedKeys(gateway, keys, plan.keepAfter, now));
  const steps = [];
  let bytes = 0;
  for await (const difference of compareKeys(gateway, keys, target, now)) {
    const { key, older, newer } = difference;
    bytes += (older?.value.length ?? 0) + (newer?.value.length ?? 0);
    if (bytes > MAX_BYTES) return plan;
    if (older?.value === newer?.value && older?.lease === newer?.lease) continue;
    steps.push({ ...difference, ...decide(difference, changed.has(key)) });
  }
  const writes = steps.filter((step) => step.action !== "skip");
  return { ...plan, steps, writes, needsBatches: await hasTooManyOperations(gateway, writes) };
}

const guard = ({ key, newer }) => ({
  key: btoa(key),
  target: "MOD",
  result: "EQUAL",
  mod_revision: newer?.modRevision ?? "0",
});

/** The API does not report the member's limit, so this tests it with only the guards. */
async function hasTooManyOperations(gateway, writes) {
  try {
    await gateway.call("/v3/kv/txn", { compare: writes.map(guard) });
    return false;
  } catch (error) {
    if (exceedsLimit(error)) return true;
    throw error;
  }
}

/** Writes a plan in one transaction. Resolves to its revision, or to null if a key has changed since. */
export async function applyPlan(gateway, { writes }) {
  const operation = ({ key, older }) =>
    older
      ? { request_put: { key: btoa(key), value: btoa(older.value) } }
      : { request_delete_range: { key: btoa(key) } };
  const response = await gateway.call("/v3/kv/txn", {
    compare: writes.map(guard),
    success: writes.map(operation),
  });
  return response.succeeded ? response.header.revision : null;
}
