// Plans the undo of a selection, by the rules of `pontoon revert` (crates/cli/src/commands/history/revert).
// The browser downloads only the keys that changed, however large the prefix is.

import { compareKeys, readKeys, valueBytes } from "./key-reads.js";
import { objectConflict } from "./kubernetes.js";
import { changedSince, requireLabels, resolveKey, selectedKeys } from "./selection.js";
import { describeWriter, isEveryone } from "./writers.js";

/** A plan is held in memory. Larger ones are left to the command line. */
const MAX_CHANGES = 250_000;
const MAX_HISTORY_PAGES = 250;
const MAX_BYTES = 128 << 20;

const differs = ({ older, newer }) => older?.value !== newer?.value || older?.lease !== newer?.lease;

/** Whether an undo has restored the value, with a replacement for its lease. */
const hasNewLease = ({ older, newer, later }) =>
  Boolean(later?.undo && older?.lease && newer?.lease) && older.value === newer.value;

async function currentRevision(gateway, { range }) {
  const { header } = await gateway.call("/v3/kv/range", { key: range.key, count_only: true });
  return BigInt(header.revision);
}

/** The selected keys, with the changes after the selection taken into account, or null if too many. */
async function candidates(gateway, selection, now) {
  if (selection.changeCount > MAX_CHANGES) return null;
  const traces = await selectedKeys(gateway, selection, MAX_HISTORY_PAGES);
  if (!traces) return null;
  const keys = traces.map(({ key }) => key);
  const changed = await changedSince(gateway, keys, selection.keepAfter, now + 1n);
  return traces.map((trace) => ({
    ...trace,
    later: changed.get(trace.key) ?? trace.later,
    newerRevision: now,
  }));
}

/** Adds `isOverwritten` to a candidate, and corrects its older state if an undo or an expiry is involved. */
async function settle(gateway, selection, item) {
  const { key, later, followsUndo, newerRevision } = item;
  const needsValues = followsUndo || (differs(item) && (later?.undo || later?.isExpiry));
  if (!needsValues || isEveryone(selection.writers)) return { ...item, isOverwritten: Boolean(later) };
  const outcome = await resolveKey(gateway, selection, key, newerRevision);
  if (outcome.olderRevision === item.olderRevision) return { ...item, ...outcome };
  const [older] = await readKeys(gateway, [{ key, revision: outcome.olderRevision }]);
  return { ...item, ...outcome, older };
}

/** Adds `now` and `differences` to a selection. `differences` is null if the plan is too large. */
export async function planRevert(gateway, selection, onProgress) {
  const now = await currentRevision(gateway, selection);
  const plan = { keepAfter: now, ...selection, now, differences: null };
  await requireLabels(gateway, selection);
  const keys = await candidates(gateway, plan, now);
  if (!keys) return plan;
  const differences = [];
  let [bytes, compared] = [0, 0];
  for await (const item of compareKeys(gateway, keys)) {
    bytes += valueBytes([item.older, item.newer]);
    if (bytes > MAX_BYTES) return plan;
    onProgress((compared += 1), keys.length);
    const settled = await settle(gateway, plan, item);
    if (differs(settled) && !hasNewLease(settled)) differences.push(settled);
  }
  return { ...plan, differences };
}

/** Resolves to the number of keys that an undo would skip, or to null if it has anything to restore. */
export async function countOverwritten(gateway, selection) {
  const keys = await candidates(gateway, selection, await currentRevision(gateway, selection));
  if (!keys) return null;
  let count = 0;
  for await (const item of compareKeys(gateway, keys)) {
    const settled = await settle(gateway, selection, item);
    if (!differs(settled) || hasNewLease(settled)) continue;
    if (!settled.isOverwritten) return null;
    count += 1;
  }
  return count;
}

/** etcd's locks and elections name each key after its lease. */
const isLock = (key, state) => state?.lease && key.endsWith(`/${BigInt(state.lease).toString(16)}`);

function reasonToSkip({ key, older, newer, isOverwritten, later }, plan, withLeases) {
  if (isOverwritten) return `changed since by ${describeWriter(later)}`;
  const conflict = objectConflict(key, older?.value, newer?.value);
  if (conflict) return conflict;
  if (isLock(key, newer)) return "is a lock";
  if (isLock(key, older)) return "was a lock";
  // A new lease may be another client's, unless the selected author attached it.
  const mayReplaceLease = !isEveryone(plan.writers) || newer?.lease === older?.lease;
  if (newer?.lease && !(withLeases && mayReplaceLease)) return "has a lease";
  return older?.lease && !withLeases ? "had a lease" : null;
}

/** The differences of a plan, each with its `action`, and with a `reason` if that is "skip". */
export function decide(plan, withLeases) {
  return plan.differences.map((difference) => {
    const reason = reasonToSkip(difference, plan, withLeases);
    const write = !difference.older ? "delete" : difference.newer ? "update" : "create";
    return { ...difference, reason, action: reason ? "skip" : write };
  });
}
