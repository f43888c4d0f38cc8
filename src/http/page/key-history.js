// The versions of the selected key, and the diff between two of them.

import { $, el, formatBytes, setText, sync } from "./dom.js";
import { toText } from "./key-bytes.js";
import { ChangeList } from "./key-changes.js";
import { renderDiff } from "./key-diff.js";
import { readObject } from "./kubernetes.js";
import { href } from "./route.js";

const PREVIEW_CHARS = 80;

function preview({ key, kind, value, lease }) {
  if (value === null) return [el("span", { class: "deleted" }, kind)];
  const text = readObject(value, key)?.title ?? toText(value);
  const remarks = [
    lease && "leased",
    text === null && `binary, ${formatBytes(value.length)}`,
    text === "" && "empty",
  ].filter(Boolean);
  return [
    el("span", { class: "quiet" }, remarks.length ? `put (${remarks.join(", ")}) ` : "put "),
    el("code", {}, text?.slice(0, PREVIEW_CHARS)),
  ];
}

export class KeyHistory {
  /** `onRestore` is called with the version whose button was pressed. `scope` returns the prefix to which
   * the user has limited the view, and which may be all that the user may read. */
  constructor(gateway, onRestore, scope) {
    this.scope = scope;
    this.gateway = gateway;
    this.onRestore = onRestore;
    /** The ids of the versions that the user chose to compare. */
    this.chosen = {};
    $("history-more").addEventListener("click", () => this.load(this.list));
  }

  hide() {
    this.list = null;
    this.current = null;
    this.compared = null;
    $("history").hidden = true;
    $("versions").replaceChildren();
    $("diff").replaceChildren();
  }

  /** Shows the versions that led to `current`, a key as it was read. `chosen` selects those to compare. */
  show(current, chosen) {
    const isSameKey = current.key === this.current?.key;
    const shown = isSameKey ? this.list.changes.length : 0;
    // Another key's Restore buttons must not stay on screen while this key loads.
    if (!isSameKey) this.hide();
    this.chosen = chosen ?? (isSameKey ? this.chosen : {});
    this.current = current;
    this.list = new ChangeList(this.gateway, {
      key: btoa(current.key),
      before_revision: String(BigInt(current.readAt) + 1n),
    });
    return this.load(this.list, shown);
  }

  async load(list, limit) {
    await list.loadPage(limit);
    if (list === this.list) this.draw();
  }

  draw() {
    const { changes, more } = this.list;
    const find = (id) => changes.find((change) => change.id === id);
    const to = find(this.chosen.to) ?? changes[0];
    const from = find(this.chosen.from) ?? changes[changes.indexOf(to) + 1];
    const isDiffCurrent = this.compared?.from === from?.id && this.compared?.to === to?.id;
    this.compared = { from: from?.id, to: to?.id };
    $("history").hidden = false;
    sync(
      $("versions"),
      changes,
      (change) => change.id,
      (change) => this.row(change),
      (row, change) => {
        const [isFrom, isTo] = row.querySelectorAll("input");
        isFrom.checked = change === from;
        isTo.checked = change === to;
        const isCurrent = change === changes[0];
        row.querySelector("button").hidden = isCurrent || change.value === null;
        row.querySelector(".current").hidden = !isCurrent;
      },
    );
    $("history-more").hidden = !more;
    setText($("history-says"), this.list.notes());
    setText(
      $("h-diff"),
      !to
        ? ""
        : from
          ? `Diff from revision ${from.revision} to ${to.revision}`
          : `Value at revision ${to.revision}`,
    );
    // Replacing the diff would reset its scroll position, at every refresh of a watch.
    if (!isDiffCurrent)
      $("diff").replaceChildren(...(to ? renderDiff(from?.value ?? null, to.value, to.key) : []));
  }

  row(change) {
    const choice = (side) =>
      el(
        "td",
        {},
        el(
          "label",
          { class: "switch" },
          el("input", {
            type: "radio",
            name: side,
            "aria-label": `Compare ${side} revision ${change.revision}`,
            change: () => {
              this.chosen = { ...this.compared, [side]: change.id };
              this.draw();
            },
          }),
          el("span", { class: "side" }, side),
        ),
      );
    const restore = el(
      "button",
      {
        type: "button",
        "aria-label": `Restore revision ${change.revision}`,
        click: () => this.onRestore(change),
      },
      "Restore",
    );
    const label = change.stamp?.label;
    return el(
      "tr",
      {},
      choice("from"),
      choice("to"),
      el(
        "td",
        { class: "revision" },
        el("a", { href: href("changes", { rev: change.revision, prefix: this.scope() }) }, change.revision),
      ),
      el("td", { title: change.utc }, change.time),
      el("td", { class: "author", title: change.user }, change.user),
      el(
        "td",
        { class: "author", title: [change.client, label].filter(Boolean).join(", label ") },
        change.client,
        label && el("div", { class: "quiet" }, label),
      ),
      el("td", { class: "change" }, ...preview(change)),
      el("td", { class: "action" }, restore, el("span", { class: "current quiet" }, "current")),
    );
  }
}
