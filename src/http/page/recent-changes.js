// The largest recent groups of changes. In a list by time, routine writes bury an incident within seconds.

import { CANARY_PREFIX } from "./canary-settings.js";
import { Grouping, MAX_PAUSE_MS } from "./change-groups.js";
import { clusterTime } from "./connection.js";
import { $, el, formatCount, formatMoment, setChildren, setText } from "./dom.js";
import { keyName } from "./key-bytes.js";
import { startPrefix } from "./permissions.js";
import { RecentHistory } from "./recent-history.js";
import { countOverwritten } from "./revert-plan.js";
import { selectGroup } from "./selection.js";
import { groupLink, historyError, readGroup, revisionsBetween } from "./summaries.js";
import { selects, writersOf } from "./writers.js";

/** Groups with nothing left to undo count only toward the second limit. */
const SHOWN_GROUPS = 6;
const MAX_ROWS = 10;
/** Each refresh scans the index, and an open page must not keep a member busy. */
const REFRESH_MS = 30_000;
const MAX_CHECKED_REVISIONS = 10_000;
const SMALL_GROUP_KEYS = 5000;

/** Sorts groups by size, after deleted namespaces. One that spans the whole period is routine, so only its largest
 * revision counts. */
function rank({ summaries, since }, now) {
  const grouping = new Grouping();
  for (const summary of summaries) {
    if (summary.prefix.startsWith(CANARY_PREFIX)) grouping.omit(summary);
    else grouping.addOlder(summary);
  }
  const isRoutine = ({ oldest, newest }) =>
    oldest.time < since + MAX_PAUSE_MS && newest.time > now - MAX_PAUSE_MS;
  const size = (group) => (isRoutine(group) ? group.peak : group.keys);
  const isDeletion = (group) => Number(Boolean(group.deletion));
  return grouping.groups
    .sort((a, b) => isDeletion(b) - isDeletion(a) || size(b) - size(a))
    .slice(0, MAX_ROWS);
}

function describePeriod({ summaries, since, deletesSince, isComplete, compacted }) {
  const deletes = deletesSince < since ? `, and deletes since ${formatMoment(deletesSince)}` : "";
  const hour = summaries.length > 0 ? "In the last hour." : "No changes in the last hour.";
  const period = isComplete ? hour : `Changes since ${formatMoment(since)}${deletes}.`;
  return compacted > 1 ? `${period} History up to revision ${compacted} is compacted.` : period;
}

/** Whether the `later` summaries may have undone a group. Checking a large group takes many requests, so its
 * last key must have changed, as it has after a complete undo. */
function isWorthChecking({ oldest, newest, keys, firstKey, lastKey, deletion }, later) {
  if (deletion || (oldest !== newest && !newest.author && !newest.label)) return false;
  if (newest.revision - oldest.revision > MAX_CHECKED_REVISIONS) return false;
  const from = keys <= SMALL_GROUP_KEYS ? firstKey : lastKey;
  return later.some((summary) => summary.firstKey <= lastKey && summary.lastKey >= from);
}

function describeRemainder(overwritten) {
  if (overwritten === null) return null;
  if (overwritten === 0) return "nothing left to undo";
  return `an undo would skip ${formatCount(overwritten, "key")} that changed since`;
}

const idOf = ({ oldest, newest }) => `${oldest.revision}-${newest.revision}`;

export class RecentChanges {
  constructor(gateway) {
    this.gateway = gateway;
    this.history = new RecentHistory(gateway);
    /** For each checked group, the store's revision at the check, and the result of
     * `countOverwritten`. */
    this.checks = new Map();
  }

  start() {
    this.stop();
    this.timer = setInterval(() => document.hidden || this.refresh(), REFRESH_MS);
    this.refresh();
  }

  stop() {
    clearInterval(this.timer);
    this.turn = null;
  }

  async refresh() {
    const turn = (this.turn = Symbol());
    try {
      const now = await clusterTime();
      const recent = await this.history.read(now);
      const groups = [];
      for (const group of rank(recent, now)) groups.push(await this.complete(group, recent));
      if (turn !== this.turn) return;
      const prefix = startPrefix(this.gateway);
      setText($("recent-says"), describePeriod(recent) + (prefix ? ` Only under ${keyName(prefix)}` : ""));
      this.checks = new Map(groups.map(idOf).map((id) => [id, this.checks.get(id)]));
      this.draw(groups, recent);
      // The smallest groups are the quickest to check.
      for (const group of groups.toReversed()) {
        await this.check(group, recent.summaries);
        if (turn !== this.turn) return;
        this.draw(groups, recent);
      }
    } catch (error) {
      if (turn !== this.turn) return;
      $("recent").replaceChildren();
      setText($("recent-says"), historyError(error));
    }
  }

  /** Of the time before `since`, only the deletes have been read, but a row must count all that it undoes. */
  async complete(group, { since }) {
    const { oldest, newest, prefix } = group;
    if (oldest === newest || oldest.time > since || !newest.author || group.deletion) return group;
    const request = { ...revisionsBetween(oldest.revision, newest.revision), author: newest.author };
    const includes = (summary) => selects(writersOf(newest), summary);
    return (await readGroup(this.gateway, prefix, request, includes)).group ?? group;
  }

  /** Checks whether a group has anything left to undo, if its keys may have changed since the last check. */
  async check(group, summaries) {
    const last = this.checks.get(idOf(group)) ?? { revision: group.newest.revision };
    const later = summaries.filter(({ revision }) => revision > last.revision);
    if (!isWorthChecking(group, later)) return;
    const check = { ...last, revision: later[0].revision };
    this.checks.set(idOf(group), check);
    check.overwritten = await countOverwritten(this.gateway, selectGroup(group));
  }

  draw(groups, { since, deletesSince = since }) {
    const rows = [];
    let open = 0;
    for (const group of groups) {
      if (open === SHOWN_GROUPS) break;
      const overwritten = this.checks.get(idOf(group))?.overwritten ?? null;
      const isSettled = overwritten !== null && overwritten < group.keys / 2;
      const isPartial = group.reaches(group.newest.puts > 0 ? since : deletesSince);
      const remark = isPartial ? "may have begun earlier" : describeRemainder(overwritten);
      rows.push(el("li", { class: isSettled && !isPartial && "settled" }, groupLink(group, {}, remark)));
      if (!isSettled) open += 1;
    }
    setChildren($("recent"), rows);
  }
}
