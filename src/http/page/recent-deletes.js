// The largest recent deletes. In a list by time, routine writes bury a mass delete within seconds.

import { CANARY_PREFIX } from "./canary.js";
import { $, el, formatCount, setChildren, setText } from "./dom.js";
import { historyError, readSummaries, summaryLink } from "./summaries.js";

const PAGE_REVISIONS = 1000;
/** Further pages are read until they cover this period, or until the time for one search is spent. */
const PERIOD_MS = 3_600_000;
const SEARCH_MS = 2000;
const SHOWN_REVISIONS = 3;
/** Each refresh scans the index, and an open page must not keep a member busy. */
const REFRESH_MS = 30_000;

export class RecentDeletes {
  constructor(gateway) {
    this.gateway = gateway;
  }

  start() {
    this.stop();
    this.timer = setInterval(() => document.hidden || this.refresh(), REFRESH_MS);
    this.refresh();
  }

  stop() {
    clearInterval(this.timer);
  }

  async refresh() {
    const turn = (this.turn = Symbol());
    const { largest = [], note } = await this.read().catch((error) => ({ note: historyError(error) }));
    if (turn !== this.turn) return;
    setChildren(
      $("deletes"),
      largest.map((summary) => el("li", {}, summaryLink(summary, { kind: "deletes" }))),
    );
    setText($("deletes-says"), note);
  }

  async read() {
    const deadline = performance.now() + SEARCH_MS;
    const summaries = [];
    const isCovered = () => Date.now() - summaries.at(-1)?.stamp.time_ms > PERIOD_MS;
    let page;
    do {
      const request = { kind: "DELETES", limit: PAGE_REVISIONS, before_revision: page?.next };
      page = await readSummaries(this.gateway, "", request);
      summaries.push(...page.summaries);
    } while (page.next && !isCovered() && performance.now() < deadline);
    const largest = summaries
      .filter(({ prefix }) => !prefix.startsWith(CANARY_PREFIX))
      .sort((a, b) => b.deletes - a.deletes)
      .slice(0, SHOWN_REVISIONS);
    if (page.next)
      return { largest, note: `Of the last ${formatCount(summaries.length, "revision")} with deletes.` };
    if (page.compacted > 1)
      return { largest, note: `Deletes before revision ${page.compacted} are compacted: use the archive.` };
    return { largest, note: largest.length > 0 ? "" : "The retained history has no deletes." };
  }
}
