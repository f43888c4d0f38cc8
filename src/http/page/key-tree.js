// The tree of keys. The store is flat, so a folder is a prefix that ends in a slash.
//
// A folder is listed when it is opened, one page at a time and without values. When a range read ends inside
// a subfolder, the next read starts after that subfolder, so its keys are never downloaded.

import { $, el, sync } from "./dom.js";
import { keyName, prefixEnd, prefixRange } from "./key-bytes.js";

const PAGE_ENTRIES = 100;
const KEYS_PER_READ = 200;
/** Each large subfolder costs one read. A page that takes longer than this ends early. */
const PAGE_TIME_MS = 1000;

/** `next` is the key at which the next page starts, or null after the last page. */
const newFolder = (prefix) => ({ prefix, entries: [], next: prefix });

export class KeyTree {
  /** `handlers` has onKey(key), onFolder(prefix) and onError(error). */
  constructor(gateway, handlers) {
    this.gateway = gateway;
    this.handlers = handlers;
    this.setRoot("");
    $("keys").addEventListener("keydown", (event) => this.onKeyDown(event));
  }

  /** Empties the tree, and limits it to the keys with this prefix. */
  setRoot(prefix) {
    this.root = prefix;
    /** The root and the open folders, by prefix. */
    this.folders = new Map([[prefix, newFolder(prefix)]]);
    this.draw();
  }

  /** Reads the page of a folder that starts at `from`. `count` is the number of keys from there on. */
  async readPage(prefix, from, size) {
    const page = { entries: [], next: from };
    const deadline = performance.now() + PAGE_TIME_MS * Math.ceil(size / PAGE_ENTRIES);
    do {
      const response = await this.gateway.call("/v3/kv/range", { ...prefixRange(prefix, page.next), limit: KEYS_PER_READ, keys_only: true });
      page.count ??= Number(response.count ?? 0);
      page.revision ??= response.header.revision;
      for (const key of (response.kvs ?? []).map((kv) => atob(kv.key))) {
        if (key < page.next) continue;
        if (page.entries.length === size) return page;
        const slash = key.indexOf("/", prefix.length);
        const entry = slash < 0 ? { kind: "key", path: key } : { kind: "folder", path: key.slice(0, slash + 1) };
        page.entries.push(entry);
        page.next = slash < 0 ? `${key}\0` : prefixEnd(entry.path);
      }
      if (!response.more) page.next = null;
    } while (page.next !== null && performance.now() < deadline);
    return page;
  }

  /** Appends a folder's next page or, with `again`, replaces its entries. A later load supersedes this one. */
  async load(folder, again) {
    const turn = (folder.turn = Symbol());
    const size = again ? Math.max(PAGE_ENTRIES, folder.entries.length) : PAGE_ENTRIES;
    const page = await this.readPage(folder.prefix, again ? folder.prefix : folder.next, size);
    if (turn !== folder.turn) return page;
    folder.entries = again ? page.entries : [...folder.entries, ...page.entries];
    folder.next = page.next;
    this.draw();
    return page;
  }

  /** Reads all visible folders again. Resolves to the root's page. */
  async refresh() {
    const { folders } = this;
    const visit = async (folder) => {
      const page = await this.load(folder, true);
      for (const { kind, path } of page.entries) {
        if (kind === "folder" && folders === this.folders && folders.has(path)) await visit(folders.get(path));
      }
      return page;
    };
    return visit(folders.get(this.root));
  }

  /** Marks a key as the selected one. */
  select(key) {
    this.selected = key;
    this.draw();
  }

  *rowsOf(folder, level) {
    for (const { kind, path } of folder.entries) {
      const open = kind === "folder" ? this.folders.get(path) : undefined;
      // A key may end in a slash, and then has no name within its folder.
      const name = level === 1 ? path : path.slice(folder.prefix.length) || path;
      yield { id: `${kind} ${btoa(path)}`, kind, path, level, name: keyName(name), isOpen: Boolean(open) };
      if (open) yield* this.rowsOf(open, level + 1);
    }
    if (folder.next !== null && folder.entries.length > 0) {
      yield { id: `more ${btoa(folder.prefix)}`, kind: "more", path: folder.prefix, level, name: "Show more…" };
    }
  }

  draw() {
    this.rows = [...this.rowsOf(this.folders.get(this.root), 1)];
    // The tree is a single tab stop.
    const stop = this.rows.find((row) => row.id === this.focused) ?? this.rows[0];
    sync($("keys"), this.rows, (row) => row.id, (row) => {
      const attributes = { role: "treeitem", class: row.kind, "aria-level": row.level, title: row.kind !== "more" && keyName(row.path) };
      const item = el("li", { ...attributes, click: () => this.activate(row) }, el("span", {}, row.name));
      item.style.setProperty("--level", row.level);
      return item;
    }, (item, row) => {
      item.tabIndex = row === stop ? 0 : -1;
      if (row.kind === "folder") item.setAttribute("aria-expanded", row.isOpen);
      item.setAttribute("aria-selected", row.kind === "key" && row.path === this.selected);
    });
  }

  /** Selects a key, opens or closes a folder, or loads the next page. */
  async activate({ id, kind, path }) {
    this.focused = id;
    try {
      if (kind === "key") {
        this.handlers.onKey(path);
      } else if (kind === "more") {
        const at = this.rows.findIndex((row) => row.id === id);
        await this.load(this.folders.get(path), false);
        this.focus(at);
      } else if (this.folders.has(path)) {
        for (const prefix of this.folders.keys()) if (prefix.startsWith(path)) this.folders.delete(prefix);
        this.draw();
        const parents = [...this.folders.keys()].filter((prefix) => path.startsWith(prefix));
        this.handlers.onFolder(parents.sort().at(-1));
      } else {
        this.folders.set(path, newFolder(path));
        this.draw();
        this.handlers.onFolder(path);
        await this.load(this.folders.get(path), true);
      }
    } catch (error) {
      this.handlers.onError(error);
    }
  }

  focus(at) {
    if (!this.rows[at]) return;
    this.focused = this.rows[at].id;
    this.draw();
    $("keys").children[at].focus();
  }

  /** The keys of the WAI-ARIA tree pattern. */
  onKeyDown(event) {
    const at = this.rows.findIndex((row) => row.id === event.target.dataset.key);
    if (at < 0 || event.ctrlKey || event.metaKey || event.altKey) return;
    const row = this.rows[at];
    const parent = () => this.rows.findLastIndex((other, index) => index < at && other.level < row.level);
    const action = {
      ArrowDown: () => this.focus(at + 1),
      ArrowUp: () => this.focus(at - 1),
      ArrowRight: () => row.kind === "folder" && (row.isOpen ? this.focus(at + 1) : this.activate(row)),
      ArrowLeft: () => (row.isOpen ? this.activate(row) : this.focus(parent())),
      Home: () => this.focus(0),
      End: () => this.focus(this.rows.length - 1),
      Enter: () => this.activate(row),
      " ": () => this.activate(row),
    }[event.key];
    if (!action) return;
    event.preventDefault();
    action();
  }
}
