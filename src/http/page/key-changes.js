// Pages of the History service, and the list of recent changes under a prefix. The tree has only the keys
// that exist, so this list is the way to a deleted key.

import { $, el, formatTime, setText, sync } from "./dom.js";
import { keyName, prefixRange } from "./key-bytes.js";

const PAGE_CHANGES = 20;
const DELETIONS = { REQUEST: "deleted", LEASE_REVOKED: "lease revoked", LEASE_EXPIRED: "lease expired" };

/** The message for a failed request. */
export const errorText = (error) => (error.name === "TypeError" ? "this member is not responding: try again" : error.message);

/** A change from the gateway, with the fields that are displayed. A dash stands for what was not recorded. */
function parseChange({ kv, deleted = false, sub_revision: sub = 0, stamp, author_hidden: isHidden }) {
  const date = new Date(Number(stamp?.time_ms ?? NaN));
  const hasTime = !Number.isNaN(date.getTime());
  const day = [date.getFullYear(), date.getMonth() + 1, date.getDate()].map((part) => String(part).padStart(2, "0")).join("-");
  const author = (name) => (isHidden ? "hidden" : name || "–");
  return {
    id: `${kv.mod_revision}.${sub}`, revision: kv.mod_revision, sub, key: atob(kv.key), lease: kv.lease, hasTime, isHidden,
    value: deleted ? null : atob(kv.value ?? ""),
    kind: deleted ? DELETIONS[stamp?.cause ?? "REQUEST"] ?? "deleted" : "put",
    time: hasTime ? `${day} ${formatTime(date.getTime()).slice(0, 8)}` : "–",
    utc: hasTime && date.toISOString(),
    user: author(stamp?.user),
    client: author(stamp?.client),
  };
}

/** The changes of a range, newest first, as far as they have been loaded. */
export class ChangeList {
  constructor(gateway, request) {
    Object.assign(this, { gateway, request, changes: [], more: false, compacted: 0, error: null });
  }

  /** Appends the next page. A failure is kept for `notes`. */
  async loadPage(limit = PAGE_CHANGES) {
    const last = this.changes.at(-1);
    const position = last ? { before_revision: last.revision, before_sub_revision: last.sub } : {};
    try {
      const response = await this.gateway.call("/v3/history/list", { ...this.request, ...position, limit: Math.max(limit, PAGE_CHANGES) });
      // A double click loads the same page twice.
      if (last !== this.changes.at(-1)) return;
      this.changes.push(...(response.changes ?? []).map(parseChange));
      Object.assign(this, { more: Boolean(response.more), compacted: Number(response.compact_revision ?? 0), error: null });
    } catch (error) {
      this.error = error;
    }
  }

  /** Explains what is missing from the list. */
  notes() {
    if (this.error) return `Cannot read the history: ${errorText(this.error)}`;
    return [
      this.changes.length === 0 && "No changes found.",
      this.changes.some((change) => !change.hasTime) && "Versions written by etcd or an older Pontoon have no time or author.",
      this.changes.some((change) => change.isHidden) && "Only root can see the authors of other users' changes.",
      this.compacted > 1 && !this.more && `History before revision ${this.compacted} is compacted. If you keep an archive, pontoon history --archive shows older changes.`,
    ].filter(Boolean).join(" ");
  }
}

export class RecentChanges {
  /** `onChange` is called with the change that the user selects. */
  constructor(gateway, onChange) {
    this.gateway = gateway;
    this.onChange = onChange;
    $("changes-more").addEventListener("click", () => this.load(this.list));
  }

  /** Shows the newest changes under a prefix. */
  show(prefix = this.prefix) {
    const shown = prefix === this.prefix ? this.list.changes.length : 0;
    this.prefix = prefix;
    this.list = new ChangeList(this.gateway, { ...prefixRange(prefix), keys_only: true });
    return this.load(this.list, shown);
  }

  async load(list, limit) {
    await list.loadPage(limit);
    if (list !== this.list) return;
    setText($("h-changes"), this.prefix === "" ? "Recent changes" : `Recent changes in ${keyName(this.prefix)}`);
    sync($("changes"), list.changes, (change) => `${change.id} ${change.user}`, (change) => {
      const details = [change.time, change.user, change.client].filter((detail) => detail !== "–");
      return el("li", {}, el("button", { type: "button", title: keyName(change.key), click: () => this.onChange(change) },
        el("span", {}, keyName(change.key)),
        el("span", { class: change.value === null ? "deleted" : "quiet" }, change.kind),
        el("span", { class: "quiet" }, details.join(" · ")),
        el("span", { class: "quiet" }, `rev ${change.revision}`)));
    });
    $("changes-more").hidden = !list.more;
    setText($("changes-says"), list.notes());
  }
}
