// The lease of the selected key, with its remaining time.

import { el, setText } from "./dom.js";
import { isPaused } from "./tabs.js";

/** A client may renew the lease at any time, so the page cannot count down by itself. */
const REFRESH_INTERVAL_MS = 1000;
const TIMEOUT_MS = 4000;

function formatSeconds(seconds) {
  const [hours, minutes] = [Math.floor(seconds / 3600), Math.floor(seconds / 60) % 60];
  if (hours > 0) return `${hours} h ${minutes} min`;
  return minutes > 0 ? `${minutes} min ${seconds % 60} s` : `${seconds} s`;
}

/** Returns an element that keeps itself up to date, for as long as it is in the document. */
export function leaseFact(gateway, id) {
  const name = `lease ${BigInt(id).toString(16)}`;
  const fact = el("span", {}, name);
  const refresh = async () => {
    if (!fact.isConnected) return;
    if (fact.checkVisibility() && !document.hidden && !isPaused()) {
      try {
        const signal = AbortSignal.timeout(TIMEOUT_MS);
        const { TTL: left = 0, grantedTTL } = await gateway.call("/v3/lease/timetolive", { ID: id }, signal);
        if (left < 0) return setText(fact, `${name} has ended`);
        setText(fact, `${name}: ${formatSeconds(Number(left))} left of ${formatSeconds(Number(grantedTTL))}`);
      } catch (error) {
        setText(fact, name);
        // Each further attempt would add a denial to the audit log.
        if (["PermissionDenied", "NotLoggedIn"].includes(error.kind)) return;
      }
    }
    setTimeout(refresh, REFRESH_INTERVAL_MS);
  };
  setTimeout(refresh);
  return fact;
}
