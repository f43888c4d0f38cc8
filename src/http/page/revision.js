// One revision or a group of them: the author, the diff of each change, and the ways to revert it.

import { $, el, formatCount, setText } from "./dom.js";
import { errorText } from "./feed.js";
import { keyName, prefixRange, toText } from "./key-bytes.js";
import { ChangeList } from "./key-changes.js";
import { renderDiff } from "./key-diff.js";
import { compareKeys } from "./key-reads.js";
import { Revert } from "./revert.js";
import { planRevert } from "./revert-plan.js";
import { renderSteps } from "./revert-steps.js";
import { href } from "./route.js";
import { isBy, selectGroup } from "./selection.js";
import {
  describeAuthor,
  describeChange,
  describeRevisions,
  historyError,
  readGroup,
  revisionsBetween,
  selectionHref,
} from "./summaries.js";

const COMPACTED =
  "The earlier values are compacted. If the cluster has an archive, pontoon archive extract writes " +
  "a backup of that point, which pontoon revert --from accepts.";

const describePrefix = (prefix) => (prefix ? `keys starting with ${keyName(prefix)}` : "all keys");

function say(text, level = "") {
  $("revert-result").replaceChildren();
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

  /** Shows the changes of revision `rev` under the prefix `filter`, or nothing if `rev` is empty. A group
   * also has its first revision (`from`), its author (`by`) unless that is hidden, and its own
   * prefix (`under`). */
  async show({ rev: revision, from, by = "", under }, filter) {
    const shown = (this.shown = {});
    $("revision").hidden = !revision;
    if (!revision) return;
    for (const id of ["revision-acts", "diffs-more"]) $(id).hidden = true;
    for (const id of ["revision-author", "diffs"]) $(id).replaceChildren();
    setText($("h-revision"), `Revision ${revision}`);
    $("h-revision").focus();
    say("");
    const first = from || revision;
    if (![first, revision].every((text) => /^0*[1-9]\d*$/.test(text)))
      return say("A revision must be a number above 0.", "bad");
    try {
      const bounds = revisionsBetween(first, revision);
      const author = toText(by) ?? by;
      // Hidden authors cannot be selected, so an undo of their group could discard anyone's writes.
      const canUndo = Boolean(author) || first === revision;
      const includes = ({ stamp, isHidden }) => (canUndo ? isBy(stamp, author) : isHidden);
      const { group, compacted } = await readGroup(this.gateway, under ?? filter, bounds, includes);
      if (shown !== this.shown) return;
      if (group) this.drawHeading(group, filter);
      if (BigInt(first) <= compacted) return say(COMPACTED);
      if (!group) return say("This revision does not exist, or changed no keys under the prefix.");
      const selection = { ...selectGroup(group), ...(author && { author }) };
      const list = new ChangeList(this.gateway, { ...selection.range, ...bounds, keys_only: true });
      Object.assign(shown, { group, selection, list, filter, includes });
      $("undo").hidden = !canUndo;
      shown.prefix = filter || group.folder || group.prefix;
      setText($("undo"), group.revisions > 1 ? "Undo these changes…" : "Undo this change…");
      setText($("restore-prefix"), `Restore ${describePrefix(shown.prefix)}, for all authors…`);
      $("revision-acts").hidden = false;
      await this.loadDiffs(shown);
    } catch (error) {
      if (shown === this.shown) say(historyError(error), "bad");
    }
  }

  drawHeading(group, filter) {
    const scope = filter && ` Only keys under ${keyName(filter)} are included.`;
    setText($("h-revision"), describeChange(group));
    const noun = group.revisions > 1 ? "Revisions" : "Revision";
    setText($("revision-author"), `${noun} ${describeRevisions(group)}, ${describeAuthor(group)}.${scope}`);
  }

  async loadDiffs(shown) {
    if (shown.isLoading) return;
    shown.isLoading = true;
    const { list, group, includes } = shown;
    const drawn = $("diffs").childElementCount;
    try {
      let changes;
      do {
        await list.loadPage();
        if (list.error) throw list.error;
        if (shown !== this.shown) return;
        changes = list.changes.filter(includes);
      } while (list.more && changes.length === drawn);
      const items = changes
        .slice(drawn)
        .map(({ key, revision }) => ({ key, olderRevision: BigInt(revision) - 1n, newerRevision: revision }));
      for await (const change of compareKeys(this.gateway, items)) {
        if (shown !== this.shown) return;
        $("diffs").append(keyDiff(change));
      }
      const remaining = group.puts + group.deletes - changes.length;
      setText($("diffs-more"), `Show more (${formatCount(remaining, "change")} left)`);
      $("diffs-more").hidden = !list.more || remaining === 0;
    } catch (error) {
      if (shown === this.shown) say(historyError(error), "bad");
    } finally {
      shown.isLoading = false;
    }
  }

  undo() {
    const { group, selection } = this.shown;
    this.revert(`Undo: ${describeChange(group)}`, selection);
  }

  restorePrefix() {
    const { prefix, selection } = this.shown;
    const { target, changeCount } = selection;
    this.revert(`Restore ${describePrefix(prefix)} to revision ${target}`, {
      author: "",
      prefix,
      range: prefixRange(prefix),
      target,
      changeCount,
    });
  }

  async revert(title, selection) {
    const { shown } = this;
    if (shown.isReverting) return;
    shown.isReverting = true;
    say("Preparing the plan…");
    try {
      const plan = await planRevert(this.gateway, selection, (done, total) => {
        if (shown === this.shown) say(`Preparing the plan: ${Math.floor((100 * done) / total)}%`);
      });
      if (shown !== this.shown || $("view-changes").hidden) return;
      say("");
      const result = await new Revert(this.gateway, title, plan).offer();
      if (!result) return;
      this.onWrite();
      await this.drawResult(result, plan.prefix, shown.filter);
    } catch (error) {
      say(error.message.includes("compacted") ? COMPACTED : errorText(error), "bad");
    } finally {
      shown.isReverting = false;
    }
  }

  async drawResult({ text, level, skipped, revisions }, prefix, filter) {
    say(text, level);
    if (skipped.length > 0) $("revert-result").append(renderSteps("Skipped keys", skipped));
    if (revisions.length === 0) return;
    const [first, last] = [revisions[0], revisions.at(-1)];
    // The author includes this browser's address. A failure here must not replace the result.
    const { group } = await readGroup(this.gateway, prefix, revisionsBetween(last, last)).catch(() => ({}));
    if (!group?.newest.author) return;
    const url = selectionHref({ prefix: filter }, { author: group.newest.author, prefix, first, last });
    $("revert-result").append(el("p", {}, el("a", { href: url }, "Review or undo this revert")));
  }
}
