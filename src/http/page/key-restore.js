// The confirmation before a version is restored.

import { $, setText } from "./dom.js";
import { keyName } from "./key-bytes.js";
import { renderDiff } from "./key-diff.js";

/** The reason why a version must not be restored, if there is one. */
function refusal(current, version) {
  if (version.lease) return "It was attached to a lease. Restoring it would create a key that never expires, such as a lock without a holder.";
  if (current.kv?.lease) return "The key is now attached to a lease. Overwriting it could break a lock or session that a client still holds.";
  if (current.value === version.value) return "The key already has this value.";
  return null;
}

/** Shows what restoring `version` would change in `current`. Resolves to whether the user confirmed. */
export function confirmRestore(current, version) {
  const name = keyName(current.key);
  const reason = refusal(current, version);
  const effect = current.kv ? `This replaces the value of revision ${current.kv.mod_revision}, which stays in the history.` : "This creates the deleted key again.";
  setText($("restore-says"), reason ? `Cannot restore revision ${version.revision} of ${name}. ${reason}` : `Restore ${name} to revision ${version.revision}? ${effect}`);
  $("restore-diff").replaceChildren(...(reason ? [] : renderDiff(current.value, version.value)));
  $("restore-ok").hidden = reason !== null;
  setText($("restore-cancel"), reason ? "Close" : "Cancel");
  const dialog = $("restore");
  // Escape closes the dialog without setting a value.
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => dialog.addEventListener("close", () => resolve(!reason && dialog.returnValue === "ok"), { once: true }));
}
