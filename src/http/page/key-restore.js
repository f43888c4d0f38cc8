// The confirmation before a version is restored.

import { confirm } from "./confirm.js";
import { keyName } from "./key-bytes.js";
import { renderDiff } from "./key-diff.js";
import { objectConflict } from "./kubernetes.js";

/** The reason why a version must not be restored, if there is one. */
function refusal(current, version) {
  if (version.lease)
    return "It was attached to a lease. To restore the key with its lease, undo the next change in Changes.";
  if (current.kv?.lease)
    return "The key is now attached to a lease. Overwriting it could break a lock or session in use.";
  if (current.value === version.value) return "The key already has this value.";
  const conflict = objectConflict(current.key, version.value, current.value);
  return conflict && `The Kubernetes object ${conflict}.`;
}

/** Shows what restoring `version` would change in `current`. Resolves to whether the user confirmed. */
export function confirmRestore(current, version) {
  const name = keyName(current.key);
  const reason = refusal(current, version);
  const effect = current.kv
    ? `This replaces the value of revision ${current.kv.mod_revision}, which stays in the history.`
    : "This creates the deleted key again.";
  if (reason)
    return confirm({ title: `Cannot restore revision ${version.revision} of ${name}`, text: reason });
  return confirm({
    title: `Restore ${name} to revision ${version.revision}?`,
    text: effect,
    details: renderDiff(current.value, version.value, current.key),
    action: "Restore",
  });
}
