// Decides how far an undo takes a key back. This is the rule of `pontoon revert`, which revert/rule.rs explains.

/** The label of an undo that restores states which were current at the revision `after` or later. */
export function newUndoId(after, plannedAt) {
  const [nonce] = crypto.getRandomValues(new Uint32Array(1));
  return parseUndoId(`undo-${after}-${plannedAt}-${nonce.toString(16).padStart(8, "0")}`);
}

export function parseUndoId(label = "") {
  const [, after, plannedAt] = label.match(/^undo-(0|[1-9]\d*)-(0|[1-9]\d*)-[\da-f]{8}$/) ?? [];
  return after ? { label, after: BigInt(after), plannedAt: BigInt(plannedAt) } : null;
}

/** `entries` are the changes of one key, oldest first: {revision, role, state, after}. The role is "selected",
 * "expiry", "undo" or "other", and the state is null for an absent key. The first entry is not selected. */
export function resolve(entries) {
  // For each entry, the one that the key would return to if that entry were the latest.
  const bases = [0];
  const undone = (source) => (bases[source] === source ? null : bases[source]);
  const baseOf = ({ role, state, after }, at) => {
    if (role === "selected") return bases[at - 1];
    if (role === "expiry") {
      // A key that an undo had created again is back where it was.
      const wasRestored = entries[at - 1].role === "undo" && entries[at - 2]?.state === null;
      return undone(at - 1) ?? (wasRestored ? undone(at - 2) : null);
    }
    if (role !== "undo") return null;
    const results = new Set();
    for (let source = at - 1; source >= 0 && entries[source + 1].revision > after; source -= 1)
      if (entries[source].state === state) results.add(undone(source));
    return results.size === 1 ? [...results][0] : null;
  };
  for (let at = 1; at < entries.length; at += 1) bases.push(baseOf(entries[at], at) ?? at);
  const latest = entries.length - 1;
  const isOverwritten = bases[latest] === latest;
  const base = bases[isOverwritten ? entries.findLastIndex(({ role }) => role === "selected") : latest];
  return {
    olderRevision: entries[base].revision,
    olderUntil: entries[base + 1].revision - 1n,
    isOverwritten,
  };
}
