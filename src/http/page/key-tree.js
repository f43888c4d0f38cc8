// The tree of keys, or the results of a search. A folder is listed when it is opened, one page at a time.

import { $, el, formatNumber, setText, sync } from "./dom.js";
import { keyName } from "./key-bytes.js";
import { listFolder, searchKeys } from "./key-listing.js";

const PAGE_ENTRIES = 100;

/** `next` is the key at which the next page starts, or null after the last page. */
const newFolder = (prefix) => ({ prefix, entries: [], next: prefix });

export class KeyTree {
  /** `handlers` has onKey(key), onFolder(prefix) and onError(error). */
  constructor(gateway, handlers) {
    this.gateway = gateway;
    this.handlers = handlers;
    this.setRoot("", "");
    $("keys").addEventListener("keydown", (event) => this.onKeyDown(event));
  }

  /** Empties the tree, and limits it to the keys with this prefix whose names contain `query`. */
  setRoot(prefix, query) {
    this.query = query;
    // Rows depend on the root, so they cannot be reused.
    $("keys").replaceChildren();
    this.root = prefix;
    /** The root and the open folders, by prefix. */
    this.folders = new Map([[prefix, newFolder(prefix)]]);
    this.draw();
  }

  /** Appends a folder's next page or, with `again`, replaces its entries. A later load supersedes it. */
  async load(folder, again) {
    const turn = (folder.turn = Symbol());
    const size = again ? Math.max(PAGE_ENTRIES, folder.entries.length) : PAGE_ENTRIES;
    const request = { prefix: folder.prefix, from: again ? folder.prefix : folder.next, size };
    const isWanted = () => turn === folder.turn && this.folders.get(folder.prefix) === folder;
    const page = this.query
      ? await searchKeys(this.gateway, request, this.query, isWanted)
      : await listFolder(this.gateway, request);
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
        if (kind === "folder" && folders === this.folders && folders.has(path))
          await visit(folders.get(path));
      }
      return page;
    };
    return visit(folders.get(this.root));
  }

  /** Opens the folders that contain a key. The next refresh lists them. */
  reveal(key) {
    if (!key.startsWith(this.root)) return;
    for (let slash = key.indexOf("/", this.root.length); slash >= 0; slash = key.indexOf("/", slash + 1)) {
      const prefix = key.slice(0, slash + 1);
      if (!this.folders.has(prefix)) this.folders.set(prefix, newFolder(prefix));
    }
  }

  /** Marks a key as the selected one. */
  select(key) {
    this.selected = key;
    this.draw();
  }

  *rowsOf(folder, level) {
    for (const { kind, path, count } of folder.entries) {
      const open = kind === "folder" ? this.folders.get(path) : undefined;
      // A key may end in a slash, and then has no name within its folder.
      const name = level === 1 ? path : path.slice(folder.prefix.length) || path;
      yield {
        id: `${kind} ${btoa(path)}`,
        kind,
        path,
        count,
        level,
        name: keyName(name),
        isOpen: Boolean(open),
      };
      if (open) yield* this.rowsOf(open, level + 1);
    }
    if (folder.next !== null && folder.next !== folder.prefix) {
      yield {
        id: `more ${btoa(folder.prefix)}`,
        kind: "more",
        path: folder.prefix,
        level,
        name: this.query ? "Continue the search…" : "Show more…",
      };
    }
  }

  draw() {
    this.rows = [...this.rowsOf(this.folders.get(this.root), 1)];
    // The tree is a single tab stop.
    const stop = this.rows.find((row) => row.id === this.focused) ?? this.rows[0];
    sync(
      $("keys"),
      this.rows,
      (row) => row.id,
      (row) => {
        const attributes = {
          role: "treeitem",
          class: row.kind,
          "aria-level": row.level,
          title: row.kind !== "more" && keyName(row.path),
        };
        const item = el(
          "li",
          { ...attributes, click: () => this.activate(row) },
          el("span", {}, row.name),
          el("small"),
        );
        item.style.setProperty("--level", row.level);
        return item;
      },
      (item, row) => {
        item.tabIndex = row === stop ? 0 : -1;
        if (row.kind === "folder") {
          item.setAttribute("aria-expanded", row.isOpen);
          setText(item.lastChild, formatNumber(row.count));
        }
        item.setAttribute("aria-selected", row.kind === "key" && row.path === this.selected);
      },
    );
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
