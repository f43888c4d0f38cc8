// Summaries of revisions, as `pontoon history --summary` prints them.

import { el, formatCount, formatMoment, formatNumber } from "./dom.js";
import { errorText } from "./feed.js";
import { keyName, prefixRange } from "./key-bytes.js";
import { href } from "./route.js";

const CAUSES = { LEASE_REVOKED: " (lease revoked)", LEASE_EXPIRED: " (lease expired)" };

const parseSummary = (summary) => ({
  revision: BigInt(summary.revision),
  puts: Number(summary.puts ?? 0),
  deletes: Number(summary.deletes ?? 0),
  firstKey: atob(summary.first_key),
  lastKey: atob(summary.last_key),
  prefix: atob(summary.prefix ?? ""),
  stamp: summary.stamp ?? {},
  isHidden: Boolean(summary.author_hidden),
});

/** Reads one page. `next` is the `before_revision` of the next page, if there is one. */
export async function readSummaries(gateway, prefix, request) {
  const response = await gateway.call("/v3/history/summarize", { ...prefixRange(prefix), ...request });
  return {
    summaries: (response.summaries ?? []).map(parseSummary),
    next: response.next_before_revision,
    compacted: BigInt(response.compact_revision ?? 0),
  };
}

export function historyError(error) {
  const fix = error.message.includes("permission denied")
    ? " Filter the changes by a prefix that you may read."
    : "";
  return `Cannot read the history: ${errorText(error)}.${fix}`;
}

/** Such as "300 keys deleted under services/". */
export function describeChange({ puts, deletes, firstKey, prefix, stamp }) {
  const cause = CAUSES[stamp.cause] ?? "";
  const verb = puts ? "written" : "deleted";
  if (puts + deletes === 1) return `${keyName(firstKey)} ${verb}${cause}`;
  const others = puts && deletes ? ` and ${formatNumber(deletes)} deleted` : "";
  const under = prefix && ` under ${keyName(prefix)}`;
  return `${formatCount(puts || deletes, "key")} ${verb}${others}${under}${cause}`;
}

/** Such as "by deploy from 10.0.0.7 at 09:14:03 UTC". */
export function describeAuthor({ stamp, isHidden }) {
  const user = isHidden ? "another user" : stamp.user;
  const parts = [
    user && `by ${user}`,
    stamp.client && `from ${stamp.client}`,
    stamp.time_ms && `at ${formatMoment(Number(stamp.time_ms))}`,
  ];
  return parts.filter(Boolean).join(" ") || "without a recorded time or author";
}

/** A row that opens the revision in the Changes view, with these filters. */
export function summaryLink(summary, filters) {
  return el(
    "a",
    {
      href: href("changes", { ...filters, rev: summary.revision }),
      class: summary.deletes ? "deletes" : "puts",
    },
    el("span", { class: "what" }, describeChange(summary)),
    " ",
    el("span", { class: "quiet" }, describeAuthor(summary)),
    " ",
    el("span", { class: "quiet number" }, `rev ${summary.revision}`),
  );
}
