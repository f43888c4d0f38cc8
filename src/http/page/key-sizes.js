// The sizes of a prefix's children, as `pontoon du` shows them.

import { $, el, formatBytes, formatCount, formatNumber, setChildren, setText } from "./dom.js";
import { errorText } from "./gateway.js";
import { keyName } from "./key-bytes.js";
import { href } from "./route.js";

const LIMIT = 100;

const COLUMNS = [
  ["retained_bytes", formatBytes],
  ["versions", formatNumber],
  ["live_bytes", formatBytes],
  ["keys", formatNumber],
];

const row = (label, usage) =>
  el(
    "tr",
    {},
    el("th", { scope: "row" }, label),
    ...COLUMNS.map(([field, format]) => el("td", { class: "number" }, format(Number(usage[field] ?? 0)))),
  );

/** A folder links to its own sizes, and a key to its value and history. */
function childRow(prefix, child) {
  const name = atob(child.name ?? "");
  const path = prefix + name;
  const params = name.endsWith("/") ? { prefix: path, sizes: 1 } : { prefix, key: path };
  return row(el("a", { href: href("keys", params) }, keyName(name || path)), child);
}

export class KeySizes {
  constructor(gateway) {
    this.gateway = gateway;
  }

  /** A measurement reads every version under the prefix, so it runs only on request. */
  async measure(prefix) {
    this.cancel();
    const { signal } = (this.running = new AbortController());
    setText($("h-sizes"), prefix ? `Sizes under ${keyName(prefix)}` : "Sizes");
    setChildren($("size-rows"), []);
    setText($("sizes-says"), "Measuring…");
    try {
      const request = { prefix: btoa(prefix), limit: LIMIT };
      const { children = [], total, omitted } = await this.gateway.call("/v3/diagnostics/usage", request, signal);
      if (signal.aborted) return;
      setChildren($("size-rows"), [...children.map((child) => childRow(prefix, child)), row("Total", total)]);
      setText($("sizes-says"), omitted ? `The total includes ${formatCount(Number(omitted), "smaller row")}.` : "");
    } catch (error) {
      if (!signal.aborted) setText($("sizes-says"), `Cannot measure the keys: ${errorText(error)}`);
    }
  }

  cancel() {
    this.running?.abort();
  }
}
