// The key browser: list and watch a prefix, show a key's history, and edit it. An edit is a transaction that
// succeeds only if no other client has changed the key since it was read.

import { $, decode, el, encode, setText, sync } from "./dom.js";

const LIMIT = 200;
const MAX_VERSIONS = 12;

export class Keys {
  constructor(gateway) {
    this.gateway = gateway;
    this.kvs = new Map();
    this.open = null;
    this.base = null;
    $("search").addEventListener("submit", (event) => {
      event.preventDefault();
      this.list();
    });
    $("watch").addEventListener("change", () => this.watch($("watch").checked));
    $("edit").addEventListener("submit", (event) => {
      event.preventDefault();
      this.put();
    });
    $("delete").addEventListener("click", () => this.remove());
    $("key").addEventListener("input", () => (this.base = $("key").value === this.open?.name ? this.base : null));
  }

  range() {
    const prefix = $("prefix").value;
    return prefix === "" ? { key: "AA==", range_end: "AA==" } : { key: encode(prefix), range_end: prefixEnd(prefix) };
  }

  async list() {
    try {
      const response = await this.gateway.call("/v3/kv/range", { ...this.range(), limit: LIMIT });
      this.kvs = new Map((response.kvs ?? []).map((kv) => [kv.key, kv]));
      const count = Number(response.count ?? 0);
      const isEmpty = count === 0 && $("prefix").value === "";
      if (isEmpty) setText($("keys-says"), "No keys yet. Put the first one here, or with: pontoon put hello world");
      else setText($("keys-says"), count > LIMIT ? `the first ${LIMIT} of ${count} keys, revision ${response.header.revision}` : `${count} keys, revision ${response.header.revision}`);
      this.draw();
      if ($("watch").checked) this.watch(true, Number(response.header.revision) + 1);
    } catch (error) {
      this.showError($("keys-says"), error);
    }
  }

  draw(fresh) {
    const sorted = [...this.kvs.values()].sort((a, b) => (atob(a.key) < atob(b.key) ? -1 : 1)).slice(0, LIMIT);
    sync($("keys"), sorted, (kv) => kv.key, (kv) => {
      const button = el("button", { type: "button", click: () => this.show(kv.key) }, el("span"), el("span"));
      return el("li", {}, button);
    }, (item, kv) => {
      const [key, value] = item.firstChild.children;
      setText(key, decode(kv.key));
      setText(value, decode(kv.value).slice(0, 80));
      item.firstChild.setAttribute("aria-current", String(kv.key === this.open?.key));
      if (fresh === kv.key) {
        item.classList.remove("fresh");
        requestAnimationFrame(() => item.classList.add("fresh"));
      }
    });
  }

  /** Opens a key. */
  async show(key) {
    try {
      const response = await this.gateway.call("/v3/kv/range", { key });
      const kv = response.kvs?.[0];
      this.open = { key, name: decode(key) };
      this.base = kv ? kv.mod_revision : "0";
      $("key").value = this.open.name;
      $("value").value = kv ? decode(kv.value) : "";
      setText($("edit-says"), kv ? `version ${kv.version}, revision ${kv.mod_revision}` : "deleted");
      this.draw();
      await this.history(key, kv);
    } catch (error) {
      this.showError($("edit-says"), error);
    }
  }

  /** Shows a key's versions, newest first. Each is read at the revision just before the next newer one. */
  async history(key, newest) {
    const versions = [];
    let kv = newest;
    let compacted = false;
    while (kv && versions.length < MAX_VERSIONS) {
      versions.push(kv);
      if (kv.mod_revision === kv.create_revision) break;
      try {
        kv = (await this.gateway.call("/v3/kv/range", { key, revision: String(BigInt(kv.mod_revision) - 1n) })).kvs?.[0];
      } catch {
        compacted = true;
        break;
      }
    }
    if (this.open?.key !== key) return;
    const line = (version) => {
      const use = el("button", { type: "button", click: () => ($("value").value = decode(version.value)) }, "Use");
      return el("tr", {}, el("td", {}, version.mod_revision), el("td", {}, decode(version.value).slice(0, 60)), el("td", {}, use));
    };
    const head = el("tr", {}, ...["Revision", "Value", ""].map((name) => el("th", { scope: "col" }, name)));
    const rest = compacted ? [el("p", { class: "quiet" }, "Older versions have been compacted.")] : [];
    $("history").replaceChildren(...(versions.length ? [el("table", {}, el("thead", {}, head), el("tbody", {}, ...versions.map(line))), ...rest] : []));
  }

  /** Performs `request` if the key has not changed since it was read. */
  async change(request, done) {
    const name = $("key").value;
    const key = encode(name);
    try {
      let response;
      if (this.base !== null && this.open?.name === name) {
        const compare = [{ key, target: "MOD", result: "EQUAL", mod_revision: this.base }];
        response = await this.gateway.call("/v3/kv/txn", { compare, success: [request(key)] });
        if (!response.succeeded) {
          setText($("edit-says"), "The key has changed since it was read: open it again to see the new value");
          return;
        }
      } else {
        response = await this.gateway.call("/v3/kv/txn", { success: [request(key)] });
      }
      await this.list();
      await this.show(key);
      setText($("edit-says"), `${done} at revision ${response.header.revision}`);
    } catch (error) {
      this.showError($("edit-says"), error);
    }
  }

  put() {
    const value = encode($("value").value);
    return this.change((key) => ({ request_put: { key, value } }), "put");
  }

  remove() {
    if ($("key").value === "") return;
    return this.change((key) => ({ request_delete_range: { key } }), "deleted");
  }

  /** Watches the prefix. If the current member fails, the watch resumes at another one from the next
   * revision. */
  async watch(on, from = 0) {
    this.watching?.abort();
    if (!on) return;
    const abort = (this.watching = new AbortController());
    let next = from;
    while (!abort.signal.aborted) {
      try {
        const request = { create_request: { ...this.range(), ...(next ? { start_revision: String(next) } : {}) } };
        const stream = await this.gateway.fetch("/v3/watch", request, abort.signal);
        if (!stream.ok) throw new Error((await stream.json()).message);
        for await (const line of lines(stream.body)) {
          const { result } = JSON.parse(line);
          if (!result) break;
          // The start revision has been compacted: resume at the oldest one that is left.
          if (result.compact_revision) next = Number(result.compact_revision);
          if (result.created) setText($("keys-says"), `watching from revision ${next || Number(result.header.revision) + 1}`);
          if (result.created && !next) next = Number(result.header.revision) + 1;
          for (const event of result.events ?? []) {
            next = Number(event.kv.mod_revision) + 1;
            this.onEvent(event);
          }
        }
      } catch (error) {
        if (abort.signal.aborted) return;
        setText($("keys-says"), `watch interrupted, resuming (${error.message})`);
      }
      await new Promise((done) => setTimeout(done, 300));
    }
  }

  onEvent({ type, kv }) {
    const key = kv.key;
    if (type === "DELETE") this.kvs.delete(key);
    else if (this.kvs.size < LIMIT || this.kvs.has(key)) this.kvs.set(key, kv);
    setText($("keys-says"), `${type === "DELETE" ? "deleted" : "put"} ${decode(key)} at revision ${kv.mod_revision}`);
    this.draw(type === "DELETE" ? undefined : key);
  }

  showError(where, error) {
    setText(where, error.name === "TypeError" ? "this member is not responding: try again" : error.message);
  }
}

/** The range end of a prefix, as base64. */
function prefixEnd(prefix) {
  const bytes = new TextEncoder().encode(prefix);
  // UTF-8 has no byte 0xff, so this can't overflow.
  bytes[bytes.length - 1] += 1;
  return btoa(String.fromCharCode(...bytes));
}

async function* lines(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const parts = (rest + value).split("\n");
    rest = parts.pop();
    yield* parts.filter((line) => line !== "");
  }
}
