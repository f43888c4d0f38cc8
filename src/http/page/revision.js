// One revision: its author, the diff of each key, and the ways to revert it.

import { $, el, formatCount, setText } from "./dom.js";
import { errorText } from "./feed.js";
import { commonPrefix, keyName, prefixRange, spanRange } from "./key-bytes.js";
import { ChangeList } from "./key-changes.js";
import { renderDiff } from "./key-diff.js";
import { compareKeys } from "./key-reads.js";
import { offerRevert } from "./revert.js";
import { planRevert } from "./revert-plan.js";
import { href } from "./route.js";
import { describeAuthor, describeChange, historyError, readSummaries } from "./summaries.js";

const COMPACTED =
  "The earlier values are compacted. If the cluster has an archive, pontoon archive extract writes " +
  "a backup of that point, which pontoon revert --from accepts.";

const describePrefix = (prefix) => (prefix ? `keys starting with ${keyName(prefix)}` : "all keys");

function say(text, level = "") {
  setText($("revision-says"), text);
  $("revision-says").className = level;
}

function keyDiff({ key, older, newer }) {
  const kind = !newer ? "deleted" : older ? "updated" : "created";
  const name = el("a", { href: href("keys", { key }) }, keyName(key));
  return el(
    "li",
    {},
    el("p", {}, name, " ", el("span", { class: "quiet" }, kind)),
    ...renderDiff(older?.value ?? null, newer?.value ?? null),
  );
}

export class RevisionPanel {
  /** `onWrite` is called after a revert. */
  constructor(gateway, onWrite) {
    this.gateway = gateway;
    this.onWrite = onWrite;
    $("undo").addEventListener("click", () => this.undo());
    $("restore-prefix").addEventListener("click", () => this.restorePrefix());
    $("diffs-more").addEventListener("click", () => this.loadDiffs(this.shown));
  }

  /** Shows a revision's changes under the prefix `filter`, or nothing if `revision` is empty. */
  async show(revision, filter) {
    const shown = (this.shown = {});
    $("revision").hidden = !revision;
    if (!revision) return;
    for (const id of ["revision-acts", "diffs-more"]) $(id).hidden = true;
    for (const id of ["revision-author", "diffs"]) $(id).replaceChildren();
    setText($("h-revision"), `Revision ${revision}`);
    $("h-revision").focus();
    say("");
    if (!/^0*[1-9]\d*$/.test(revision)) return say("A revision must be a number above 0.", "bad");
    try {
      const bounds = { min_revision: revision, before_revision: String(BigInt(revision) + 1n) };
      const { summaries, compacted } = await readSummaries(this.gateway, filter, bounds);
      if (shown !== this.shown) return;
      const [summary] = summaries;
      if (summary) this.drawHeading(summary, filter);
      if (BigInt(revision) <= compacted) return say(COMPACTED);
      if (!summary) return say("This revision does not exist, or changed no keys under the prefix.");
      shown.summary = summary;
      shown.range = spanRange(summary.firstKey, summary.lastKey);
      shown.list = new ChangeList(this.gateway, { ...shown.range, ...bounds, keys_only: true });
      // An undo uses the narrowest prefix, which is the quickest to compare.
      shown.narrowest = commonPrefix(summary.firstKey, summary.lastKey);
      shown.prefix = filter || summary.prefix || shown.narrowest;
      setText($("restore-prefix"), `Restore ${describePrefix(shown.prefix)} to before this change…`);
      $("revision-acts").hidden = false;
      await this.loadDiffs(shown);
    } catch (error) {
      if (shown === this.shown) say(historyError(error), "bad");
    }
  }

  drawHeading(summary, filter) {
    const scope = filter && ` Only keys under ${keyName(filter)} are included.`;
    setText($("h-revision"), describeChange(summary));
    setText($("revision-author"), `Revision ${summary.revision}, ${describeAuthor(summary)}.${scope}`);
  }

  async loadDiffs(shown) {
    if (shown.isLoading) return;
    shown.isLoading = true;
    const { list, summary } = shown;
    try {
      await list.loadPage();
      if (list.error) throw list.error;
      const keys = list.changes.slice($("diffs").childElementCount).map((change) => change.key);
      for await (const change of compareKeys(this.gateway, keys, summary.revision - 1n, summary.revision)) {
        if (shown !== this.shown) return;
        $("diffs").append(keyDiff(change));
      }
      const remaining = summary.puts + summary.deletes - list.changes.length;
      setText($("diffs-more"), `Show more (${formatCount(remaining, "key")} left)`);
      $("diffs-more").hidden = !list.more;
    } catch (error) {
      if (shown === this.shown) say(historyError(error), "bad");
    } finally {
      shown.isLoading = false;
    }
  }

  undo() {
    const {
      summary: { revision },
      range,
      narrowest,
    } = this.shown;
    this.revert(`Undo revision ${revision}`, {
      prefix: narrowest,
      range,
      target: revision - 1n,
      keepAfter: revision,
    });
  }

  restorePrefix() {
    const { summary, prefix } = this.shown;
    const target = summary.revision - 1n;
    this.revert(`Restore ${describePrefix(prefix)} to revision ${target}`, {
      prefix,
      range: prefixRange(prefix),
      target,
    });
  }

  async revert(title, scope) {
    const { shown } = this;
    if (shown.isReverting) return;
    shown.isReverting = true;
    say("Preparing the plan…");
    try {
      const plan = await planRevert(this.gateway, scope);
      if (shown !== this.shown || $("view-changes").hidden) return;
      say("");
      const result = await offerRevert(this.gateway, title, plan);
      if (!result) return;
      say(result, "good");
      this.onWrite();
    } catch (error) {
      say(error.message.includes("compacted") ? COMPACTED : errorText(error), "bad");
    } finally {
      shown.isReverting = false;
    }
  }
}
