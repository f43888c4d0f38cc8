// The list of journal records, newest first, each with an explanation on demand.

import { $, formatTime, el, sync } from "./dom.js";

const MAX_EVENTS = 250;

export class Events {
  constructor(model) {
    this.model = model;
    this.list = $("events");
  }

  setModel(model) {
    this.model = model;
    this.list.dataset.drawn = "";
    this.list.replaceChildren();
  }

  /** Shows the events up to `time`. */
  draw(time) {
    const records = this.model.records;
    let end = records.length;
    while (end > 0 && records[end - 1].at > time) end -= 1;
    const newest = records[end - 1]?.key ?? "";
    const state = `${newest} ${end} ${this.model.names.size}`;
    if (this.list.dataset.drawn === state) return;
    this.list.dataset.drawn = state;
    const visible = records.slice(Math.max(0, end - MAX_EVENTS), end).reverse();
    sync(
      this.list,
      visible,
      (record) => `${record.key} ${this.model.name(record.member)}`,
      (record) => this.item(record),
    );
  }

  item(record) {
    const isWarning =
      ["leader-lost", "link-down", "failed", "damaged", "slow-sync", "problem", "unavailable"].includes(
        record.kind,
      ) || record.answer === "none";
    const kind = isWarning
      ? " trouble"
      : ["leader-elected", "problem-cleared", "available"].includes(record.kind)
        ? " win"
        : "";
    return el(
      "li",
      {},
      el("span", { class: "t" }, formatTime(record.at)),
      el("span", { class: "who" }, this.model.name(record.member)),
      el("span", { class: `says${kind}` }, record.says),
      el("span", { class: "explain" }, record.explain),
    );
  }
}
