// The event stream of one member. When that member stops responding, the stream continues from another one.
// The page stays with its first cluster: through a tunnel, a member's advertised URL can lead to another.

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
