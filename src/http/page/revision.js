// One revision or a group of them: the author, the diff of each change, and the ways to revert it.

import { MAX_PAUSE_MS } from "./change-groups.js";
import { $, el, formatCount, setText } from "./dom.js";
import { errorText } from "./gateway.js";
import { keyName, prefixRange, toText } from "./key-bytes.js";
import { ChangeList } from "./key-changes.js";
import { renderDiff } from "./key-diff.js";
import { compareKeys } from "./key-reads.js";
import { REGISTRY, namespaceOf } from "./kubernetes.js";
import { Revert } from "./revert.js";
import { renderNamespaceCommand } from "./revert-command.js";
import { planRevert } from "./revert-plan.js";
import { renderSteps } from "./revert-steps.js";
import { href } from "./route.js";
import { selectGroup } from "./selection.js";
import {
  describeAuthor,
  describeChange,
  describeRevisions,
  historyError,
  readGroup,
  readSummaries,
  revisionsBetween,
  selectionHref,
} from "./summaries.js";
import { authorOf, formatRevisions, isEveryone, parseRevisions, selects, writersOf } from "./writers.js";

const COMPACTED =
  "The earlier values are compacted. If the cluster has an archive, pontoon revert --archive undoes these " +
  "changes, with the same --author or --label.";

const STOP_CONTROLLERS =
  "This command prints a plan that restores the namespace. Before you apply it, stop the controller manager " +
  "on every control plane node.";

/** The value of `rev` in a URL that selects everything that the filter matches. */
export const ALL_MATCHES = "all";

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
    ...renderDiff(older?.value ?? null, newer?.value ?? null, key),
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
   * also has its first revision (`from`), its own prefix (`under`), and what selects it: an author (`by`), a
   * label (`with`) or a list of `revisions`. The deletion of a Kubernetes `namespace` has only its name. */
  async show({ rev: revision, from, by = "", with: label, revisions, under, namespace }, filter) {
    const shown = this.open(revision && `Revision ${revision}`);
    if (!revision) return;
    const first = from || revision;
    if (![first, revision].every((text) => /^0*[1-9]\d*$/.test(text)))
      return say("A revision must be a number above 0.", "bad");
    try {
      if (namespace) return await this.showDeletion(shown, namespace, first, revision);
      const writers = writersOf({ author: toText(by) ?? by, label });
      if (revisions) writers.revisions = parseRevisions(revisions);
      // Hidden authors cannot be selected, so an undo of their group could discard anyone's writes.
      const canUndo = !isEveryone(writers) || first === revision;
      const includes = (change) => (canUndo ? selects(writers, change) : change.isHidden);
      const bounds = revisionsBetween(first, revision);
      const { group, compacted } = await readGroup(this.gateway, under ?? filter, bounds, includes);
      if (shown !== this.shown) return;
      if (group) this.drawHeading(group, filter);
      if (BigInt(first) <= compacted) return say(COMPACTED);
      if (!group) return say("This revision does not exist, or changed no keys under the prefix.");
      const selection = { ...selectGroup(group), ...(!isEveryone(writers) && { writers }) };
      await this.draw(shown, { group, selection, filter, includes, canUndo });
    } catch (error) {
      if (shown === this.shown) say(historyError(error), "bad");
    }
  }

  async showDeletion(shown, name, first, last) {
    const includes = ({ key, firstKey }) => namespaceOf(key ?? firstKey) === name;
    const { group, compacted } = await readGroup(
      this.gateway,
      REGISTRY,
      revisionsBetween(first, last),
      includes,
    );
    if (shown !== this.shown) return;
    if (group) this.drawHeading(Object.assign(group, { deletion: group.newest.deletion }), "");
    const isCompacted = BigInt(first) <= compacted;
    say(`${STOP_CONTROLLERS} ${isCompacted ? "The history is compacted, so add --archive LOCATION." : ""}`);
    $("revert-result").append(...renderNamespaceCommand(this.gateway, name, BigInt(first) - 1n));
    if (group && !isCompacted) await this.draw(shown, { group, selection: selectGroup(group), includes });
  }

  /** Shows all changes that a filter matches. `request` is a promise of the request for their summaries. */
  async showMatches(filter, writers, kind, request) {
    const shown = this.open("Everything that matches the filter");
    try {
      const revisions = [];
      const authors = new Set();
      const isMatch = (summary) => {
        if (!selects(writers, summary) || (kind && !summary[kind])) return false;
        revisions.push(summary.revision);
        authors.add(summary.isHidden ? "other users" : summary.author);
        return true;
      };
      const all = { ...(await request), kind: "ALL" };
      const { group, compacted } = await readGroup(this.gateway, filter, all, isMatch);
      if (shown !== this.shown) return;
      if (group?.oldest.isCompacted || BigInt(all.min_revision ?? compacted + 1n) <= compacted)
        return say(`${COMPACTED} To undo only the later changes, set Since.`);
      if (!group)
        return say("No changes match. An earlier undo matches only its label, and not its author.", "bad");
      this.drawHeading(group, filter, [...authors].filter(Boolean));
      const chosen = kind ? { ...writers, revisions: parseRevisions(formatRevisions(revisions)) } : writers;
      const selection = { ...selectGroup(group), writers: chosen };
      const includes = (change) => selects(chosen, change);
      await this.draw(shown, { group, selection, filter, includes, canUndo: true });
    } catch (error) {
      if (shown === this.shown) say(historyError(error), "bad");
    }
  }

  /** Empties the panel, and hides it if there is no heading. Returns the state of what it shows next. */
  open(heading) {
    this.shown = {};
    $("revision").hidden = !heading;
    if (!heading) return this.shown;
    for (const id of ["revision-acts", "diffs-more"]) $(id).hidden = true;
    for (const id of ["revision-author", "diffs"]) $(id).replaceChildren();
    setText($("h-revision"), heading);
    $("h-revision").focus();
    say("");
    return this.shown;
  }

  async draw(shown, { canUndo, ...state }) {
    const { group, selection, filter } = state;
    const bounds = revisionsBetween(group.oldest.revision, group.newest.revision);
    const list = new ChangeList(this.gateway, { ...selection.range, ...bounds, keys_only: true });
    Object.assign(shown, state, { list, prefix: filter || group.folder || group.prefix });
    $("undo").hidden = !canUndo;
    setText($("undo"), group.revisions > 1 ? "Undo these changes…" : "Undo this change…");
    setText($("restore-prefix"), `Restore ${describePrefix(shown.prefix)}, for all authors…`);
    $("revision-acts").hidden = Boolean(group.deletion);
    await this.loadDiffs(shown);
  }

  /** `authors` is given if the changes may have several. */
  drawHeading(group, filter, authors) {
    const scope = filter && ` Only keys under ${keyName(filter)} are included.`;
    setText($("h-revision"), describeChange(group));
    const noun = group.revisions > 1 ? "Revisions" : "Revision";
    const by = authors ? `by ${authors.join(", ") || "unknown authors"}` : describeAuthor(group);
    setText($("revision-author"), `${noun} ${describeRevisions(group)}, ${by}.${scope}`);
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
      writers: writersOf({}),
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
      const warning = await this.warnOfReload(plan, shown.group);
      if (shown !== this.shown || $("view-changes").hidden) return;
      say("");
      const resumed = shown.interrupted?.title === title ? shown.interrupted.id : null;
      const result = await new Revert(this.gateway, title, plan, { warning, resumed }).offer();
      if (!result) return;
      shown.interrupted = result.level === "bad" && { title, id: result.id };
      this.onWrite();
      this.drawResult(result, plan.prefix, shown.filter);
    } catch (error) {
      say(["Compacted", "HistoryLost"].includes(error.kind) ? COMPACTED : errorText(error), "bad");
    } finally {
      shown.isReverting = false;
    }
  }

  /** A script that deletes keys and loads them again makes two rows. Undoing only the second empties the prefix. */
  async warnOfReload({ differences, prefix, target }, { oldest }) {
    const deleted = differences?.filter(({ older }) => !older) ?? [];
    if (deleted.length === 0 || !oldest.author) return null;
    const request = {
      kind: "DELETES",
      author: oldest.author,
      before_revision: String(target + 1n),
      limit: 1,
    };
    const [earlier] = (await readSummaries(this.gateway, prefix, request)).summaries;
    const isReload =
      oldest.time - earlier?.time <= MAX_PAUSE_MS &&
      deleted.some(({ key }) => earlier.firstKey <= key && key <= earlier.lastKey);
    if (!isReload) return null;
    return (
      `${authorOf(earlier.stamp)} deleted keys here just before, at revision ${earlier.revision}. This plan does ` +
      "not bring those back. To undo both steps at once, filter by the author, and undo everything that matches."
    );
  }

  drawResult({ text, level, skipped, revisions, id }, prefix, filter) {
    say(text, level);
    if (skipped.length > 0) $("revert-result").append(renderSteps("Skipped keys", skipped));
    if (revisions.length === 0) return;
    // A label also selects a write that was applied without being acknowledged, and those of earlier runs.
    const url = id
      ? href("changes", { prefix: filter, label: id.label, rev: ALL_MATCHES })
      : selectionHref(
          { prefix: filter },
          { revisions: formatRevisions(revisions), prefix, first: revisions[0], last: revisions.at(-1) },
        );
    $("revert-result").append(el("p", {}, el("a", { href: url }, "Review or undo this revert")));
  }
}
