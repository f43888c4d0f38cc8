// The event stream of one member. When that member stops responding, the stream continues from another one.
// The page stays with its first cluster: through a tunnel, a member's advertised URL can lead to another.

import { readPermissions } from "./permissions.js";
import { holdStream } from "./tabs.js";

/** Switch members after this long without a message: a paused process keeps its connections open. */
const SILENCE_TIMEOUT_MS = 2500;
/** Pause between two rounds over all members. */
const RETRY_MS = 400;

export class Feed extends EventTarget {
  constructor(home) {
    super();
    this.bases = [home];
    this.at = 0;
    this.attempts = 0;
    this.isConnected = false;
    /** The URL of the member that was connected last. */
    this.base = home;
    this.cluster = null;
    holdStream((signal) => {
      signal.addEventListener("abort", () => this.close());
      this.open();
    });
  }

  open() {
    const base = this.bases[this.at];
    const source = new EventSource(`${base}/ui/events`);
    this.source = source;
    for (const kind of ["hello", "members", "journal"]) {
      source.addEventListener(kind, (event) => {
        if (source !== this.source) return;
        const detail = JSON.parse(event.data);
        if (kind === "hello" && detail.cluster !== (this.cluster ??= detail.cluster)) {
          this.tryNextMember();
          this.emit("refused", base);
          return;
        }
        this.base = base;
        this.attempts = 0;
        this.resetWatchdog();
        if (!this.isConnected) {
          this.isConnected = true;
          this.emit("connected", this.base);
        }
        this.emit(kind, detail);
      });
    }
    source.addEventListener("error", () => source === this.source && this.tryNextMember());
    this.resetWatchdog();
  }

  resetWatchdog() {
    clearTimeout(this.watchdog);
    this.watchdog = setTimeout(() => this.tryNextMember(), SILENCE_TIMEOUT_MS);
  }

  close() {
    clearTimeout(this.watchdog);
    clearTimeout(this.retry);
    this.source?.close();
    this.source = null;
  }

  /** Leaves the current member and connects to the next one. */
  tryNextMember() {
    this.close();
    if (this.isConnected) {
      this.isConnected = false;
      this.emit("lost", this.base);
    }
    this.at = (this.at + 1) % this.bases.length;
    this.attempts += 1;
    this.retry = setTimeout(() => this.open(), this.attempts < this.bases.length ? 0 : RETRY_MS);
  }

  /** Switches to the member at `url`. */
  switchTo(url) {
    this.addUrls([url]);
    const at = this.bases.indexOf(withoutSlash(url));
    if (at < 0 || at === this.at) return;
    // As if the member before it in the list had failed.
    this.at = (at + this.bases.length - 1) % this.bases.length;
    this.attempts = 0;
    this.tryNextMember();
  }

  /** Adds client URLs of members to try later; the current connection stays. */
  addUrls(urls) {
    const usable = urls.filter((url) => {
      const { protocol, hostname } = new URL(url);
      return protocol === location.protocol && hostname !== "0.0.0.0" && hostname !== "[::]";
    });
    const current = this.bases[this.at];
    const bases = [...new Set([current, ...this.bases, ...usable.map(withoutSlash)])];
    if (bases.length !== this.bases.length) {
      this.bases = bases;
      this.at = bases.indexOf(current);
    }
  }

  emit(kind, detail) {
    this.dispatchEvent(new CustomEvent(kind, { detail }));
  }
}

export const withoutSlash = (url) => url.replace(/\/$/, "");

/** etcd's API identifies an error only by its text, so `call` decodes that into the error's `kind`. */
const KINDS = {
  Compacted: "required revision has been compacted",
  InvalidAuthToken: "invalid auth token",
  LeaseNotFound: "lease not found",
  MessageTooLarge: "larger than max",
  NoSpace: "space exceeded",
  PermissionDenied: "permission denied",
  RequestTooLarge: "request is too large",
  TooManyOps: "too many operations",
  UserEmpty: "user name is empty",
};

export const errorOf = (kind, text) => Object.assign(new Error(text), { kind });

/** Calls a member's JSON gateway: by default, that of the member that the feed is connected to. */
export class GatewayClient {
  constructor(feed) {
    this.feed = feed;
    this.token = null;
    this.user = null;
    /** See permissions.js. Without authentication, everyone is root. */
    this.isRoot = false;
    this.readable = null;
    feed.addEventListener("hello", ({ detail }) => this.user || (this.isRoot = !detail.auth));
    this.onLoginRequired = () => {};
  }

  async logIn(name, password) {
    const { token } = await this.call("/v3/auth/authenticate", { name, password });
    await this.actAs(name, token);
  }

  /** Without a token, the browser's certificate must authenticate the user. */
  async actAs(name, token) {
    this.token = token;
    Object.assign(this, await readPermissions(this, name));
    this.user = name;
  }

  async fetch(path, body, signal, base = this.feed.base, label = null) {
    // The gateway needs no content type, and without one a request to another member needs no CORS preflight.
    const headers = {
      ...(this.token && { authorization: this.token }),
      ...(label && { "pontoon-label": label }),
    };
    const query = this.feed.cluster ? `?cluster_id=${this.feed.cluster}` : "";
    return fetch(base + path + query, { method: "POST", headers, body: JSON.stringify(body), signal });
  }

  /** Resolves to the response; an error response is thrown. */
  async call(path, body, signal, base, label) {
    const { token } = this;
    const response = await this.fetch(path, body, signal, base, label);
    // The member refuses the page's host or origin in plain text, which names the setting.
    const isText = response.headers.get("content-type")?.startsWith("text/plain");
    if (isText && [403, 421].includes(response.status)) {
      this.feed.emit("forbidden", await response.text());
      throw errorOf("Forbidden", "the member refuses this page's address");
    }
    const message = await response.json().catch(() => ({}));
    if (response.ok) return message;
    const reason = String(message.message || message.error || response.statusText);
    const kind =
      response.status === 412 ? "OtherCluster" : Object.keys(KINDS).find((kind) => reason.includes(KINDS[kind]));
    if (kind !== "UserEmpty" && kind !== "InvalidAuthToken") throw errorOf(kind, reason);
    if (token === this.token) this.onLoginRequired();
    throw errorOf("NotLoggedIn", "you are not logged in");
  }
}

/** The message for a failed request. `fetch` reports network errors as a TypeError. */
export const errorText = (error) =>
  error.name === "TypeError" ? "this member is not responding: try again" : error.message;
