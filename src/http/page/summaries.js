// Summaries of revisions, as `pontoon history --summary` prints them, and the rows for their groups.

import { Group } from "./change-groups.js";
import { el, formatCount, formatDuration, formatMoment, formatNumber } from "./dom.js";
import { errorText } from "./gateway.js";
import { fromText, keyName, prefixRange } from "./key-bytes.js";
import { REGISTRY, deletionOf, readDeletions } from "./kubernetes.js";
import { href } from "./route.js";
import { parseUndoId } from "./undo-rule.js";
import { authorOf } from "./writers.js";

const CAUSES = { LEASE_REVOKED: " (lease revoked)", LEASE_EXPIRED: " (lease expired)" };
/** A longer key loses its middle in a row. The diff has the whole key. */
const MAX_NAME_CHARS = 80;

function shortName(key) {
  const chars = [...keyName(key)];
  const half = MAX_NAME_CHARS / 2;
  if (chars.length > MAX_NAME_CHARS) chars.splice(half, chars.length - MAX_NAME_CHARS, "…");
  return chars.join("");
}

const parseSummary = (summary, compacted) => ({
  revision: BigInt(summary.revision),
  puts: Number(summary.puts ?? 0),
  deletes: Number(summary.deletes ?? 0),
  firstKey: atob(summary.first_key),
  lastKey: atob(summary.last_key),
  prefix: atob(summary.prefix ?? ""),
  stamp: summary.stamp ?? {},
  author: authorOf(summary.stamp),
  label: summary.stamp?.label ?? "",
  time: Number(summary.stamp?.time_ms),
  isCompacted: BigInt(summary.revision) <= compacted,
  isHidden: Boolean(summary.author_hidden),
});

/** Reads one page. `next` is the `before_revision` of the next page, if there is one. */
export async function readSummaries(gateway, prefix, request) {
  const response = await gateway.call("/v3/history/summarize", { ...prefixRange(prefix), ...request });
  const compacted = BigInt(response.compact_revision ?? 0);
  const summaries = (response.summaries ?? []).map((summary) => parseSummary(summary, compacted));
  if (REGISTRY.startsWith(prefix) && summaries.some(({ firstKey }) => firstKey.startsWith(REGISTRY))) {
    const deletions = await readDeletions(gateway);
    for (const summary of summaries) summary.deletion = deletionOf(deletions, summary);
  }
  return { summaries, next: response.next_before_revision, compacted };
}

export const revisionsBetween = (first, last) => ({
  min_revision: String(first),
  before_revision: String(BigInt(last) + 1n),
});

/** Resolves to the `group` of the requested revisions that `includes` accepts, if there are any. */
export async function readGroup(gateway, prefix, request, includes = () => true) {
  let group = null;
  let page = { next: request.before_revision ?? "0" };
  while (page.next) {
    page = await readSummaries(gateway, prefix, { ...request, before_revision: page.next });
    for (const summary of page.summaries.filter(includes)) {
      if (group) group.addOlder(summary);
      else group = new Group(summary);
    }
  }
  return { group, compacted: page.compacted };
}

export function historyError(error) {
  const fix = error.kind === "PermissionDenied"
    ? " Filter the changes by a prefix that you may read."
    : "";
  return `Cannot read the history: ${errorText(error)}.${fix}`;
}

/** Such as "300 keys deleted under services/". */
export function describeChange({ puts, deletes, keys, firstKey, lastKey, folder, newest, deletion }) {
  if (deletion)
    return `Namespace ${shortName(deletion.name)} ${deletion.ended ? "deleted" : "is being deleted"}`;
  const cause = CAUSES[newest.stamp.cause] ?? "";
  const verb = puts ? "written" : "deleted";
  const changes = puts + deletes;
  const under = folder && ` under ${shortName(folder)}`;
  if (changes === 1) return `${shortName(firstKey)} ${verb}${cause}`;
  if (firstKey === lastKey) return `${shortName(firstKey)} changed ${formatCount(changes, "time")}${cause}`;
  if (keys < changes)
    return `${formatCount(changes, "change")} to ${formatCount(keys, "key")}${under}${cause}`;
  const others = puts && deletes ? ` and ${formatNumber(deletes)} deleted` : "";
  return `${formatCount(puts || deletes, "key")} ${verb}${others}${under}${cause}`;
}

/** Such as "by deploy from 10.0.0.7 at 09:14:03 UTC". */
export function describeAuthor({ oldest: { stamp, isHidden, time, label }, newest, revisions }) {
  const user = isHidden ? (revisions > 1 ? "other users" : "another user") : stamp.user;
  const parts = [
    user && `by ${user}`,
    stamp.client && `from ${stamp.address ?? stamp.client}`,
    label && (parseUndoId(label) ? `as ${label}` : `with the label ${label}`),
    time && `at ${formatMoment(time)}`,
    newest.time - time >= 1000 && `for ${formatDuration(newest.time - time)}`,
  ];
  return parts.filter(Boolean).join(" ") || "without a recorded time or author";
}

/** Such as "7" or "7–306". */
export const describeRevisions = ({ oldest, newest }) =>
  oldest === newest ? String(newest.revision) : `${oldest.revision}–${newest.revision}`;

/** The URL of a writer's changes under a prefix, from one revision up to another. */
export function selectionHref(filters, { author = "", label, revisions, prefix, first, last }) {
  const group = first < last && { from: first, by: fromText(author), with: label, revisions, under: prefix };
  return href("changes", { ...filters, rev: last, ...group });
}

/** A row that opens the group in the Changes view, with these filters. */
export function groupLink(group, filters, remark) {
  const { oldest, newest, prefix } = group;
  const selection = {
    author: newest.author,
    label: newest.label,
    prefix,
    first: oldest.revision,
    last: newest.revision,
  };
  const { name: namespace, began } = group.deletion ?? {};
  const url = namespace
    ? href("changes", { ...filters, rev: newest.revision, from: began, namespace })
    : selectionHref(filters, selection);
  return el(
    "a",
    { href: url, class: group.deletes ? "deletes" : "puts" },
    el("span", { class: "what" }, describeChange(group)),
    " ",
    el("span", { class: "quiet" }, describeAuthor(group), remark && `; ${remark}`),
    " ",
    el("span", { class: "quiet number" }, `rev ${describeRevisions(group)}`),
  );
}
