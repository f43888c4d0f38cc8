// Pages of changes from the History service.

import { formatMoment } from "./dom.js";
import { errorText } from "./gateway.js";

const PAGE_CHANGES = 20;
const DELETIONS = { REQUEST: "deleted", LEASE_REVOKED: "lease revoked", LEASE_EXPIRED: "lease expired" };

/** A change from the gateway, with the fields that are displayed. A dash stands for what was not recorded. */
function parseChange({ kv, deleted = false, sub_revision: sub = 0, stamp, author_hidden: isHidden }) {
  const date = new Date(Number(stamp?.time_ms ?? NaN));
  const hasTime = !Number.isNaN(date.getTime());
  const author = (name) => (isHidden ? "hidden" : name || "–");
  return {
    id: `${kv.mod_revision}.${sub}`,
    revision: kv.mod_revision,
    sub,
    key: atob(kv.key),
    lease: kv.lease,
    stamp,
    hasTime,
    isHidden,
    value: deleted ? null : atob(kv.value ?? ""),
    kind: deleted ? (DELETIONS[stamp?.cause ?? "REQUEST"] ?? "deleted") : "put",
    time: hasTime ? formatMoment(date.getTime()) : "–",
    utc: hasTime && date.toISOString(),
    user: author(stamp?.user),
    client: author(stamp?.address ? `${stamp.client} (${stamp.address})` : stamp?.client),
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
      const response = await this.gateway.call("/v3/history/list", {
        ...this.request,
        ...position,
        limit: Math.max(limit, PAGE_CHANGES),
      });
      // A double click loads the same page twice.
      if (last !== this.changes.at(-1)) return;
      this.changes.push(...(response.changes ?? []).map(parseChange));
      Object.assign(this, {
        more: Boolean(response.more),
        compacted: Number(response.compact_revision ?? 0),
        error: null,
      });
    } catch (error) {
      this.error = error;
    }
  }

  /** Explains what is missing from the list. */
  notes() {
    if (this.error) return `Cannot read the history: ${errorText(this.error)}`;
    return [
      this.changes.length === 0 && "No changes found.",
      this.changes.some((change) => !change.hasTime) &&
        "Versions written by etcd or an older Pontoon have no time or author.",
      this.changes.some((change) => change.isHidden) &&
        "Only root can see the authors of other users' changes.",
      this.compacted > 1 &&
        !this.more &&
        `History before revision ${this.compacted} is compacted. ` +
          "If you keep an archive, pontoon history --archive shows older changes.",
    ]
      .filter(Boolean)
      .join(" ");
  }
}
