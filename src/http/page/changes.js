// The Changes view: filters, one row for each group of changes, and the selected group.

import { CANARY_PREFIX } from "./canary-settings.js";
import { Group, Grouping } from "./change-groups.js";
import { clusterTime } from "./connection.js";
import { $, el, formatMoment, localIso, setText } from "./dom.js";
import { fromText, keyName, toText } from "./key-bytes.js";
import { ALL_MATCHES, RevisionPanel } from "./revision.js";
import { href, remember } from "./route.js";
import { groupLink, historyError, readSummaries } from "./summaries.js";
import { matches, parseNames } from "./writers.js";

const PAGE_ROWS = 50;
/** A search for a rare author takes many requests. After this long, the user decides whether to continue. */
const PAGE_TIME_MS = 3000;

/** Times are in UTC in the URL, so that a link means the same everywhere. */
const toUtc = (local) => local && new Date(local).toISOString();
const toLocal = (utc) => (Number.isNaN(Date.parse(utc)) ? "" : localIso(Date.parse(utc)));

function writersIn({ author, label }) {
  const names = (bytes) => parseNames(toText(bytes) ?? bytes);
  return { authors: names(author), labels: names(label) };
}

function addPage(list, { summaries, next, compacted }) {
  const { filters, grouping } = list;
  const writers = writersIn(filters);
  for (const summary of summaries) {
    const isCanary = filters.prefix === "" && summary.prefix.startsWith(CANARY_PREFIX);
    list.omitsCanary ||= isCanary;
    if (isCanary || !matches(writers, summary)) grouping.omit(summary);
    else if (filters.ungrouped) grouping.groups.push(new Group(summary));
    else grouping.addOlder(summary);
    list.oldestTime = summary.time;
  }
  list.request.before_revision = next;
  Object.assign(list, { compacted, isComplete: !next });
}

/** Groups are filtered by kind here, as their undo would include the changes that the member left out. */
const matchingGroups = ({ grouping, filters: { kind } }) =>
  grouping.groups.filter((group) => !kind || group[kind] > 0);

const mayBeginEarlier = (list, group) => !list.isComplete && list.grouping.canGrow(group, list.oldestTime);

export class ChangesView {
  constructor(gateway) {
    this.gateway = gateway;
    this.panel = new RevisionPanel(gateway, () => this.search());
    this.fields = $("filters").elements;
    $("filters").addEventListener("submit", (event) => {
      event.preventDefault();
      const filters = this.readForm();
      remember("changes", filters);
      this.reset();
      this.show(filters);
    });
    for (const field of [this.fields.kind, this.fields.grouped])
      field.addEventListener("change", () => $("filters").requestSubmit());
    $("changes-more").addEventListener("click", () => this.load(this.list));
  }

  show({
    prefix = "",
    author = "",
    label = "",
    kind = "",
    since = "",
    until = "",
    ungrouped = "",
    ...selection
  }) {
    const { rev = "" } = selection;
    this.filters = { prefix, author, label, kind, since, until, ungrouped };
    const url = href("changes", this.filters);
    const previous = this.selected;
    this.selected = rev;
    $("revision-close").href = url;
    $("view-changes").classList.toggle("selected", rev !== "");
    // Selecting a row must not move the rows.
    if (this.list?.url !== url) {
      this.fillForm();
      this.search();
    }
    this.markSelected();
    // A filter without a writer or a start would select the creation of every key.
    $("undo-matches").hidden = !(author || label || since);
    $("undo-matches").href = href("changes", { ...this.filters, rev: ALL_MATCHES });
    if (rev === ALL_MATCHES)
      this.panel.showMatches(prefix, writersIn(this.filters), kind, this.firstRequest(this.filters));
    else this.panel.show(selection, prefix);
    if (!rev)
      this.links()
        .find((link) => link.parentNode.dataset.revision === previous)
        ?.focus();
  }

  hide() {
    this.reset();
  }

  reset() {
    this.list = null;
  }

  readForm() {
    const { prefix, author, label, kind, since, until, grouped } = this.fields;
    // The name that is displayed for a binary prefix is not its bytes.
    const isSamePrefix = prefix.value === keyName(this.filters.prefix);
    return {
      prefix: isSamePrefix ? this.filters.prefix : fromText(prefix.value),
      author: fromText(author.value.trim()),
      label: fromText(label.value.trim()),
      kind: kind.value,
      since: toUtc(since.value),
      until: toUtc(until.value),
      ungrouped: grouped.checked ? "" : "1",
    };
  }

  fillForm() {
    const { prefix, author, label, kind, since, until } = this.filters;
    const values = {
      prefix: keyName(prefix),
      author: keyName(author),
      label: keyName(label),
      kind,
      since: toLocal(since),
      until: toLocal(until),
    };
    for (const [name, value] of Object.entries(values)) this.fields[name].value = value;
    this.fields.grouped.checked = !this.filters.ungrouped;
  }

  search() {
    const { filters } = this;
    this.list = { filters, url: href("changes", filters), grouping: new Grouping() };
    $("changes").replaceChildren();
    $("changes-more").hidden = true;
    this.load(this.list);
  }

  /** Appends a page of rows, unless another list replaces this one in the meantime. */
  async load(list) {
    if (list.isLoading) return;
    list.isLoading = true;
    setText($("changes-says"), "Searching…");
    try {
      list.searchedAt ??= await clusterTime();
      list.request ??= await this.firstRequest(list.filters);
      const deadline = performance.now() + PAGE_TIME_MS;
      const wanted = this.links().length + PAGE_ROWS;
      const needsMore = () => {
        const groups = matchingGroups(list).slice(0, wanted);
        return groups.length < wanted || groups.some((group) => mayBeginEarlier(list, group));
      };
      while (!list.isComplete && needsMore() && performance.now() < deadline) {
        const page = await readSummaries(this.gateway, list.filters.prefix, list.request);
        if (list !== this.list) return;
        addPage(list, page);
      }
      this.draw(list, wanted);
    } catch (error) {
      if (list === this.list) setText($("changes-says"), historyError(error));
    } finally {
      list.isLoading = false;
    }
  }

  draw(list, count) {
    const groups = matchingGroups(list);
    const row = (group) => {
      const link = groupLink(group, list.filters, mayBeginEarlier(list, group) && "may have begun earlier");
      return el("li", { "data-revision": group.newest.revision }, link);
    };
    $("changes").replaceChildren(...groups.slice(0, count).map(row));
    this.markSelected();
    $("changes-more").hidden = list.isComplete && groups.length <= count;
    setText($("changes-says"), this.notes(list));
  }

  async firstRequest(filters) {
    const { kind, since, until, ungrouped } = filters;
    if (!["", "puts", "deletes"].includes(kind)) throw new Error("the URL has an unknown kind of change");
    // The member filters by one author and one label at most.
    const only = (names) => (names.length === 1 ? names[0] : "");
    const { authors, labels } = writersIn(filters);
    const request = {
      author: only(authors),
      label: only(labels),
      kind: (ungrouped && kind.toUpperCase()) || "ALL",
    };
    if (since) {
      const { revision, outcome } = await this.revisionAt(Date.parse(since) - 1);
      request.min_revision = outcome === "COMPACTED" ? revision : String(BigInt(revision) + 1n);
    }
    if (until) {
      // Times are shown in whole seconds, so the whole last second counts.
      const { revision, outcome } = await this.revisionAt(Date.parse(until) + 999);
      if (outcome) throw new Error("the end of the period precedes the retained history");
      request.before_revision = String(BigInt(revision) + 1n);
    }
    return request;
  }

  revisionAt(ms) {
    if (Number.isNaN(ms)) throw new Error("the URL has an invalid time");
    return this.gateway.call("/v3/history/revision-at", { time_ms: ms });
  }

  notes({ request: { before_revision: next }, compacted }) {
    const isEmpty = this.links().length === 0;
    return [
      isEmpty && (next ? `No matches back to revision ${next}.` : "No changes match."),
      isEmpty && this.filters.author && this.gateway.user && "Only root can search for other users' changes.",
      this.list.omitsCanary && `Canary writes are omitted. To see them, filter by ${CANARY_PREFIX}.`,
      !next && compacted > 1 && `History before revision ${compacted} is compacted, so it is incomplete.`,
      `As of ${formatMoment(this.list.searchedAt)}.`,
    ]
      .filter(Boolean)
      .join(" ");
  }

  links() {
    return [...$("changes").querySelectorAll("a")];
  }

  markSelected() {
    for (const link of this.links()) link.ariaCurrent = link.parentNode.dataset.revision === this.selected;
  }
}
