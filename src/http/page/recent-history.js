// The summaries of the last hour. They are kept, so that each read fetches only the missing ones.

import { startPrefix } from "./permissions.js";
import { readSummaries } from "./summaries.js";

const PERIOD_MS = 3_600_000;
/** On a busy cluster, these limits shorten the period. */
const SEARCH_MS = 2000;
const MAX_SUMMARIES = 200_000;

export class RecentHistory {
  constructor(gateway) {
    this.gateway = gateway;
  }

  /** Resolves to the `summaries` that can be undone, newest first. They include all changes from the time
   * `since`, and all deletes from `deletesSince`. */
  async read(now) {
    const start = now - PERIOD_MS;
    const { summaries, isComplete, compacted } = await this.update(start);
    if (isComplete) return { summaries, isComplete, compacted, since: start };
    // Deletes are rarer than puts, so the same effort finds much older ones.
    const oldest = summaries.at(-1);
    const deletes = await this.search({ kind: "DELETES", before_revision: String(oldest.revision) }, start);
    const all = summaries.concat(deletes.summaries);
    const deletesSince = deletes.isComplete ? start : all.at(-1).time;
    return { summaries: all, isComplete, compacted, since: oldest.time, deletesSince };
  }

  async update(start) {
    // The visible authors depend on the user.
    const { user } = this.gateway;
    const known = this.known?.user === user ? this.known.summaries : [];
    const newer = await this.search({ min_revision: String((known[0]?.revision ?? 0n) + 1n) }, start);
    let { summaries, isComplete } = newer;
    if (isComplete && known.length > 0) {
      const older = await this.search({ before_revision: String(known.at(-1).revision) }, start);
      const retained = known.filter(({ time, revision }) => time >= start && revision > newer.compacted);
      summaries = summaries.concat(retained, older.summaries).slice(0, MAX_SUMMARIES);
      isComplete = older.isComplete && summaries.length < MAX_SUMMARIES;
    }
    this.known = { user, summaries };
    return { summaries, isComplete, compacted: newer.compacted };
  }

  /** Reads back to the time `start`, or until the time for one search is spent. */
  async search(request, start) {
    const deadline = performance.now() + SEARCH_MS;
    const summaries = [];
    for (;;) {
      const page = await readSummaries(this.gateway, startPrefix(this.gateway) ?? "", request);
      const recent = page.summaries.filter(({ time, isCompacted }) => time >= start && !isCompacted);
      summaries.push(...recent);
      const isComplete = !page.next || recent.length < page.summaries.length;
      if (isComplete || performance.now() > deadline)
        return { summaries, isComplete, compacted: page.compacted };
      request = { ...request, before_revision: page.next };
    }
  }
}
