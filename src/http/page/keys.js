// The Keys view. It connects the URL, the tree of keys and the editor.

import { $, formatCount, setText } from "./dom.js";
import { errorText } from "./gateway.js";
import { fromText, keyName } from "./key-bytes.js";
import { KeyEditor } from "./key-editor.js";
import { KeySizes } from "./key-sizes.js";
import { KeyTree } from "./key-tree.js";
import { watchPrefix } from "./key-watch.js";
import { href, navigate, remember } from "./route.js";
import { holdStream } from "./tabs.js";

const TYPING_PAUSE_MS = 300;
/** Within these limits, a watch pauses between refreshes for PAUSE_FACTOR times as long as the last
 * refresh took. Listing a large prefix scans its index, and an open page must not keep a member busy. */
const MIN_PAUSE_MS = 500;
const MAX_PAUSE_MS = 10_000;
const PAUSE_FACTOR = 10;

const say = (text) => setText($("keys-says"), text);

function linkFolder(prefix) {
  $("folder-changes").href = href("changes", { prefix });
  setText($("folder-changes"), prefix ? `Changes under ${keyName(prefix)}` : "Changes and deleted keys");
  $("folder-sizes").href = href("keys", { prefix, sizes: 1 });
  setText($("folder-sizes"), prefix ? `Sizes under ${keyName(prefix)}` : "Sizes");
}

export class KeysView {
  constructor(gateway) {
    this.gateway = gateway;
    /** The key in the URL, which stays there even if it cannot be read. */
    this.key = null;
    this.editor = new KeyEditor(gateway, {
      onOpen: (key) => this.select(key),
      onWrite: () => this.refresh(),
      scope: () => (this.key?.startsWith(this.tree.root) ? this.tree.root : ""),
    });
    this.sizes = new KeySizes(gateway);
    this.tree = new KeyTree(gateway, {
      onKey: (key) => navigate("keys", { ...this.params(), key, sizes: "" }),
      onFolder: linkFolder,
      onError: (error) => say(errorText(error)),
    });
    $("search").addEventListener("submit", (event) => {
      event.preventDefault();
      this.list();
    });
    for (const id of ["prefix", "query"]) {
      $(id).addEventListener("input", () => {
        clearTimeout(this.typing);
        this.typing = setTimeout(() => this.list(), TYPING_PAUSE_MS);
      });
    }
    $("watch").addEventListener("change", () => this.watch());
    $("new-key").addEventListener("click", async () => {
      if (!(await this.editor.mayDiscard())) return;
      this.showSizes(false);
      this.editor.clear();
      $("key").focus();
    });
    linkFolder("");
  }

  async show({ prefix = "", search = "", key = null, sizes = "" }) {
    $("prefix").value = keyName(prefix);
    $("query").value = keyName(search);
    const needsListing = this.setFilter(prefix, search) || !this.isShown;
    this.isShown = true;
    if (key) this.tree.reveal(key);
    if (needsListing) this.watch();
    if (needsListing || !this.tree.rows.some((row) => row.path === key)) this.refresh();
    this.showSizes(sizes !== "");
    if (sizes) return $("sizes").scrollIntoView({ block: "nearest" });
    if (key === (this.editor.current?.key ?? null)) return;
    if (!(await this.editor.mayDiscard())) return this.select(this.key);
    this.editor.clear();
    if (!key) return;
    this.select(key);
    await this.editor.open(key);
    // On a narrow screen the editor is below the tree.
    $("edit").scrollIntoView({ block: "nearest" });
  }

  hide() {
    this.isShown = false;
    this.sizes.cancel();
  }

  /** The sizes take the place of the editor, which keeps its draft. */
  showSizes(isShown) {
    $("sizes").hidden = !isShown;
    $("edit").parentNode.hidden = isShown;
    if (isShown) this.sizes.measure(this.tree.root);
    else this.sizes.cancel();
  }

  /** The new user may have other permissions. A draft stays, as the token may only have expired. */
  reset() {
    this.hide();
    this.tree.setRoot(this.tree.root, this.tree.query);
    if (this.editor.hasDraft || !this.editor.current) return;
    const { key } = this;
    this.editor.clear();
    this.select(key);
  }

  params() {
    return { prefix: this.tree.root, search: this.tree.query, key: this.key, sizes: $("sizes").hidden ? "" : 1 };
  }

  select(key) {
    this.key = key;
    this.tree.select(key);
    remember("keys", this.params());
  }

  /** Returns whether the filter has changed. */
  setFilter(prefix, query) {
    if (prefix === this.tree.root && query === this.tree.query) return false;
    this.tree.setRoot(prefix, query);
    linkFolder(prefix);
    say(query ? "Searching…" : "");
    return true;
  }

  /** Applies the form's filter, and reads everything again. */
  list() {
    clearTimeout(this.typing);
    const { root } = this.tree;
    // The name that is displayed for a binary prefix is not its bytes.
    const prefix = root && $("prefix").value === keyName(root) ? root : fromText($("prefix").value);
    if (this.setFilter(prefix, fromText($("query").value))) this.watch();
    remember("keys", this.params());
    this.showSizes(!$("sizes").hidden);
    this.refresh();
  }

  /** Reads the tree and the open key again. */
  async refresh() {
    const { folders, root, query } = this.tree;
    try {
      const [{ count, revision, entries, next }] = await Promise.all([
        this.tree.refresh(),
        this.editor.refresh(),
      ]);
      if (folders !== this.tree.folders) return;
      const keys = formatCount(count, "key");
      if (query) say(`Found ${next === null ? "" : "at least "}${entries.length} of ${keys}`);
      else if (count === 0 && root === "") say("No keys. Put one here, or with: pontoon put hello world");
      else say(`${keys} at revision ${revision}`);
    } catch (error) {
      if (folders !== this.tree.folders) return;
      const fix = error.kind === "PermissionDenied" ? ": filter by a prefix that you may read" : "";
      say(`Cannot list the keys: ${errorText(error)}${fix}`);
    }
  }

  /** Starts, moves or stops the watch, to match the checkbox and the filter. */
  watch() {
    this.watching?.abort();
    if (!$("watch").checked) return;
    this.watching = new AbortController();
    const handlers = {
      onChange: () => this.refreshSoon(),
      onError: (error) => say(`watch interrupted, resuming (${error.message})`),
    };
    holdStream((signal) => watchPrefix(this.gateway, this.tree.root, signal, handlers), this.watching.signal);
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
      const pause = Math.max(
        MIN_PAUSE_MS,
        Math.min(MAX_PAUSE_MS, PAUSE_FACTOR * (performance.now() - began)),
      );
      await new Promise((done) => setTimeout(done, pause));
    }
    this.isRefreshing = false;
  }
}
