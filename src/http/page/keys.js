// The key browser. It connects the tree of keys, the recent changes of the selected folder, and the editor
// with the selected key's history.

import { $, formatNumber, setText } from "./dom.js";
import { fromText } from "./key-bytes.js";
import { RecentChanges, errorText } from "./key-changes.js";
import { KeyEditor } from "./key-editor.js";
import { KeyTree } from "./key-tree.js";
import { watchPrefix } from "./key-watch.js";

const TYPING_PAUSE_MS = 300;
/** Within these limits, a watch pauses between refreshes for PAUSE_FACTOR times as long as the last
 * refresh took. Listing a large prefix scans its index, and an open page must not keep a member busy. */
const MIN_PAUSE_MS = 500;
const MAX_PAUSE_MS = 10_000;
const PAUSE_FACTOR = 10;

const say = (text) => setText($("keys-says"), text);

export class Keys {
  constructor(gateway) {
    this.gateway = gateway;
    this.editor = new KeyEditor(gateway, { onOpen: (key) => this.tree.select(key), onWrite: () => this.refresh() });
    this.changes = new RecentChanges(gateway, (change) => this.open(change.key, { to: change.id }));
    this.tree = new KeyTree(gateway, {
      onKey: (key) => this.open(key),
      onFolder: (prefix) => this.changes.show(prefix),
      onError: (error) => say(errorText(error)),
    });
    $("search").addEventListener("submit", (event) => {
      event.preventDefault();
      this.list();
    });
    $("prefix").addEventListener("input", () => {
      clearTimeout(this.typing);
      this.typing = setTimeout(() => this.list(), TYPING_PAUSE_MS);
    });
    $("watch").addEventListener("change", () => this.watch());
  }

  /** Called when the page first connects. */
  start(needsLogin) {
    if (needsLogin) say("Log in to browse keys.");
    else this.list();
  }

  /** Starts again after a login, as the new user may have other permissions. */
  reset() {
    $("edit").reset();
    this.editor.close();
    this.tree.setRoot(this.tree.root);
    this.list();
  }

  async open(key, chosen) {
    await this.editor.open(key, chosen);
    // On a narrow screen the editor is below the lists.
    $("edit").scrollIntoView({ block: "nearest" });
  }

  /** Applies the filter, and reads everything again. */
  list() {
    clearTimeout(this.typing);
    const prefix = fromText($("prefix").value);
    if (prefix === this.tree.root) return this.refresh();
    this.tree.setRoot(prefix);
    this.watch();
    return this.refresh(prefix);
  }

  /** Reads the tree, the open key and the recent changes under `folder` again. */
  async refresh(folder = this.changes.prefix ?? this.tree.root) {
    const { root } = this.tree;
    try {
      const [{ count, revision }] = await Promise.all([this.tree.refresh(), this.changes.show(folder), this.editor.refresh()]);
      if (root !== this.tree.root) return;
      if (count === 0 && root === "") say("No keys. Put one here, or with: pontoon put hello world");
      else say(`${formatNumber(count)} ${count === 1 ? "key" : "keys"} at revision ${revision}`);
    } catch (error) {
      if (root !== this.tree.root) return;
      const fix = error.message.includes("permission denied") ? ": filter by a prefix that you may read" : "";
      say(errorText(error) + fix);
    }
  }

  /** Starts, moves or stops the watch, to match the checkbox and the filter. */
  watch() {
    this.watching?.abort();
    if (!$("watch").checked) return;
    this.watching = new AbortController();
    watchPrefix(this.gateway, this.tree.root, this.watching.signal, {
      onChange: () => this.refreshSoon(),
      onError: (error) => say(`watch interrupted, resuming (${error.message})`),
    });
  }

  /** Refreshes once for any number of events. */
  async refreshSoon() {
    this.isStale = true;
    if (this.isRefreshing) return;
    this.isRefreshing = true;
    while (this.isStale) {
      this.isStale = false;
      const began = performance.now();
      await this.refresh();
      const pause = Math.max(MIN_PAUSE_MS, Math.min(MAX_PAUSE_MS, PAUSE_FACTOR * (performance.now() - began)));
      await new Promise((done) => setTimeout(done, pause));
    }
    this.isRefreshing = false;
  }
}
