// The Changes view: filters, one row per revision, and the selected revision.

import { CANARY_PREFIX } from "./canary.js";
import { $, el, formatMoment, localIso, setText } from "./dom.js";
import { fromText, keyName, toText } from "./key-bytes.js";
import { RevisionPanel } from "./revision.js";
import { href, remember } from "./route.js";
import { historyError, readSummaries, summaryLink } from "./summaries.js";

const PAGE_REVISIONS = 50;
/** The size of a request once it has to get past canary writes. */
const SKIPPING_REVISIONS = 1000;
/** A search for a rare author takes many requests. After this long, the user decides whether to continue. */
const PAGE_TIME_MS = 3000;

/** Times are in UTC in the URL, so that a link means the same everywhere. */
const toUtc = (local) => local && new Date(local).toISOString();
const toLocal = (utc) => (Number.isNaN(Date.parse(utc)) ? "" : localIso(Date.parse(utc)));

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
    this.fields.kind.addEventListener("change", () => $("filters").requestSubmit());
    $("changes-more").addEventListener("click", () => this.load(this.list));
  }

  show({ prefix = "", author = "", kind = "", since = "", until = "", rev = "" }) {
    this.filters = { prefix, author, kind, since, until };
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
    this.panel.show(rev, prefix);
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
    const { prefix, author, kind, since, until } = this.fields;
    // The name that is displayed for a binary prefix is not its bytes.
    const isSamePrefix = prefix.value === keyName(this.filters.prefix);
    return {
      prefix: isSamePrefix ? this.filters.prefix : fromText(prefix.value),
      author: fromText(author.value.trim()),
      kind: kind.value,
      since: toUtc(since.value),
      until: toUtc(until.value),
    };
  }

  fillForm() {
    const { prefix, author, kind, since, until } = this.filters;
    const values = {
      prefix: keyName(prefix),
      author: keyName(author),
      kind,
      since: toLocal(since),
      until: toLocal(until),
    };
    for (const [name, value] of Object.entries(values)) this.fields[name].value = value;
  }

  search() {
    this.list = { filters: this.filters, url: href("changes", this.filters), request: null };
    this.list.searchedAt = Date.now();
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
      list.request ??= await this.firstRequest(list.filters);
      const deadline = performance.now() + PAGE_TIME_MS;
      const wanted = this.links().length + PAGE_REVISIONS;
      let page;
      do {
        const limit = list.omitsCanary ? SKIPPING_REVISIONS : PAGE_REVISIONS;
        page = await readSummaries(this.gateway, list.filters.prefix, { ...list.request, limit });
        if (list !== this.list) return;
        this.append(list, page.summaries);
        list.request.before_revision = page.next;
      } while (page.next && this.links().length < wanted && performance.now() < deadline);
      this.markSelected();
      $("changes-more").hidden = !page.next;
      setText($("changes-says"), this.notes(page));
    } catch (error) {
      if (list === this.list) setText($("changes-says"), historyError(error));
    } finally {
      list.isLoading = false;
    }
  }

  append(list, summaries) {
    for (const summary of summaries) {
      if (list.filters.prefix === "" && summary.prefix.startsWith(CANARY_PREFIX)) {
        list.omitsCanary = true;
        continue;
      }
      $("changes").append(
        el("li", { "data-revision": summary.revision }, summaryLink(summary, list.filters)),
      );
    }
  }

  async firstRequest({ author, kind, since, until }) {
    if (!["", "puts", "deletes"].includes(kind)) throw new Error("the URL has an unknown kind of change");
    const request = { author: toText(author) ?? author, kind: kind.toUpperCase() || "ALL" };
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

  notes({ next, compacted }) {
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
