// Plans the undo of a selection, by the rules of `pontoon revert` (crates/cli/src/commands/history/revert).
// The browser downloads only the keys that changed, however large the prefix is.

import { compareKeys, valueBytes } from "./key-reads.js";
import { changedSince, selectedKeys } from "./selection.js";

/** A plan is held in memory. Larger ones are left to the command line. */
const MAX_CHANGES = 250_000;
const MAX_HISTORY_PAGES = 250;
const MAX_BYTES = 128 << 20;

const differs = ({ older, newer }) => older?.value !== newer?.value || older?.lease !== newer?.lease;

/** The selected keys, with the changes after the selection taken into account, or null if too many. */
async function candidates(gateway, selection, now) {
  if (selection.changeCount > MAX_CHANGES) return null;
  const traces = await selectedKeys(gateway, selection, MAX_HISTORY_PAGES);
  if (!traces) return null;
  const keys = traces.map(({ key }) => key);
  const changed = await changedSince(gateway, keys, selection.keepAfter);
  return traces.map((trace) => ({
    ...trace,
    ...(changed.has(trace.key) && { isOverwritten: true, author: changed.get(trace.key) }),
    newerRevision: now,
  }));
}

/** Adds `now` and `differences` to a selection. `differences` is null if the plan is too large. */
export async function planRevert(gateway, selection, onProgress) {
  const { header } = await gateway.call("/v3/kv/range", { key: selection.range.key, count_only: true });
  const now = BigInt(header.revision);
  const plan = { keepAfter: now, ...selection, now, differences: null };
  const keys = await candidates(gateway, plan, now);
  if (!keys) return plan;
  const compared = [];
  let bytes = 0;
  for await (const item of compareKeys(gateway, keys)) {
    bytes += valueBytes([item.older, item.newer]);
    if (bytes > MAX_BYTES) return plan;
    compared.push(item);
    onProgress(compared.length, keys.length);
  }
  return { ...plan, differences: compared.filter(differs) };
}

/** Whether every selected change has been undone or overwritten. */
export async function hasNothingToUndo(gateway, selection) {
  const keys = await candidates(gateway, selection, selection.keepAfter);
  if (!keys) return false;
  const current = keys.filter((key) => !key.isOverwritten);
  for await (const item of compareKeys(gateway, current)) if (differs(item)) return false;
  return true;
}

function reasonToSkip({ older, newer, isOverwritten, author }, plan, withLeases) {
  if (isOverwritten) return `changed since${author && ` by ${author}`}`;
  // A new lease may be another client's, unless the selected author attached it.
  if (newer?.lease && !(withLeases && (plan.author || newer.lease === older?.lease))) return "has a lease";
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
