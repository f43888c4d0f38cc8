// Canary writes: small, frequent puts, which show whether the cluster is available to clients and whether it
// keeps what it acknowledged.
//
// A worker (canary-writer.js) sends and times them. The page's own thread is busiest during a failover, and its
// drawing would be counted as a gap. This file keeps the results, and reads all keys back after each failover.

import { KEYS, WRITE_TIMEOUT_MS } from "./canary-settings.js";
import { decode, encode } from "./dom.js";
import { localTime } from "./model.js";

/** Short enough to resolve a failover of some tens of milliseconds. */
const FAST_INTERVAL_MS = 10;
/** Every write adds a revision, so an idle page writes less often. */
const IDLE_INTERVAL_MS = 250;
const IDLE_AFTER_MS = 600_000;
/** How often the worker gets the members, the token and the interval. */
const UPDATE_INTERVAL_MS = 100;
const HISTORY_MS = 600_000;
/** Writes may stop this long before a failover starts, as when the leader's disk hangs. */
const LOOK_BACK_MS = 20_000;

export class Canary {
  constructor(gateway) {
    this.gateway = gateway;
    /** Oldest first: {number, at, done, state, term, prefix, interval, lane}, in local time. */
    this.writes = [];
    /** The prefix of the current lease, and the last acknowledged write of each of its keys. */
    this.prefix = null;
    this.acknowledged = new Map();
    /** The client URLs of members that must get no writes. */
    this.excluded = new Set();
    /** The member that last acknowledged a write. The connected member may be unable to write. */
    this.workingUrl = undefined;
    this.on = false;
    this.lastError = "";
    this.activeAt = localTime();
    for (const kind of ["pointermove", "keydown", "focus"])
      addEventListener(kind, () => (this.activeAt = localTime()));
    // The script is loaded now, because the member that serves the page may be down when it is needed.
    this.worker = new Worker("/ui/canary-writer.js", { type: "module" });
    this.worker.addEventListener("message", ({ data }) => this.receive(data));
  }

  set(on) {
    this.on = on;
    clearInterval(this.timer);
    if (on) this.timer = setInterval(() => this.updateWorker(), UPDATE_INTERVAL_MS);
    this.updateWorker();
  }

  updateWorker() {
    const { token, feed } = this.gateway;
    const isIdle = document.hidden || localTime() - this.activeAt > IDLE_AFTER_MS;
    this.worker.postMessage({
      interval: this.on ? (isIdle ? IDLE_INTERVAL_MS : FAST_INTERVAL_MS) : null,
      urls: feed.bases.filter((url) => url === feed.base || !this.excluded.has(url)),
      base: feed.base,
      cluster: feed.cluster,
      token,
    });
  }

  /** The worker reports each write when it starts and when it ends, with its current prefix. */
  receive({ write, prefix }) {
    if (prefix !== this.prefix) Object.assign(this, { prefix, acknowledged: new Map() });
    if (!write) return;
    if (write.state === "pending") {
      this.writes.push(write);
      if (this.writes[0].at < write.at - HISTORY_MS - 10_000) this.writes = this.since(write.at - HISTORY_MS);
      return;
    }
    Object.assign(this.writes.findLast(({ number }) => number === write.number) ?? {}, write);
    if (write.state !== "skipped") this.lastError = write.refusal ?? "";
    if (!write.term) return;
    this.workingUrl = write.url;
    if (write.prefix === prefix) this.acknowledged.set(write.number % KEYS, write);
  }

  /** Waits briefly for an acknowledged write, because a gap is measured from one. */
  async warmUp() {
    const deadline = localTime() + 2 * WRITE_TIMEOUT_MS;
    const hasAck = () => this.since(localTime() - WRITE_TIMEOUT_MS).some((write) => write.term);
    while (this.on && !hasAck() && localTime() < deadline)
      await new Promise((done) => setTimeout(done, FAST_INTERVAL_MS));
  }

  /** The writes that started at or after a local time. */
  since(time) {
    return this.writes.slice(this.writes.findLastIndex((write) => write.at < time) + 1);
  }

  /** The writes around a failover, as {writes, acks, first, last}. `acks[first]` is the last one before the local
   * time `from`, and `acks[last]` the first one in `term`. Null if either is missing. `noticed` is the local time
   * at which a member noticed the failure. */
  around(from, term, noticed) {
    const writes = this.since(from - LOOK_BACK_MS);
    const acks = writes.filter((write) => write.term).sort((a, b) => a.done - b.done);
    // `from` may be the leader's last message, which precedes the acknowledgement of its last write.
    if (!(acks[0]?.term < term || acks[0]?.done <= noticed)) return null;
    const before = acks.findLastIndex((ack) => ack.done <= from);
    const first = Math.max(0, before);
    const last = acks.findIndex((ack) => ack.term >= term && ack.at > from);
    return last > first ? { writes, acks, first, last } : null;
  }

  /** Whether `check` covers the writes from before that failover, which an expired lease has deleted otherwise. */
  canCheck({ acks, first }) {
    return acks[first].prefix === this.prefix;
  }

  /** The longest gap between acknowledgements during that failover, as {from, to, usual}. `usual` is the average
   * gap before it. Null if the canary was not writing throughout, as when the machine was suspended. */
  gap({ writes, acks, first, last }) {
    const during = writes.filter((write) => write.at >= acks[first].at && write.at <= acks[last].at);
    if (during.some((write, at) => write.at - during[at - 1]?.at > 2 * WRITE_TIMEOUT_MS)) return null;
    const gaps = acks
      .slice(first + 1, last + 1)
      .map((ack, at) => ({ from: acks[first + at].done, to: ack.done }));
    const longest = gaps.reduce((a, b) => (b.to - b.from > a.to - a.from ? b : a));
    const before = Math.min(first, 100);
    return { ...longest, usual: before > 0 ? (acks[first].done - acks[first - before].done) / before : null };
  }

  /** Reads all keys back: how many acknowledged writes were checked, and how many are lost. */
  async check() {
    const [prefix, expected] = [this.prefix, new Map(this.acknowledged)];
    const end = prefix.slice(0, -1) + "0";
    const response = await this.gateway.call(
      "/v3/kv/range",
      { key: encode(prefix), range_end: encode(end), limit: KEYS },
      AbortSignal.timeout(8000),
      this.workingUrl,
    );
    const found = new Map(
      (response.kvs ?? []).map((kv) => [Number(decode(kv.key).slice(prefix.length)), kv]),
    );
    // The lease expired meanwhile, and its keys with it: this proves nothing.
    if (prefix !== this.prefix) return null;
    // An older write that timed out may have been applied later, at a higher revision.
    const isKept = (kv, { number, revision }) =>
      kv && (Number(decode(kv.value)) >= number || Number(kv.mod_revision) > revision);
    const lost = [...expected].filter(([slot, write]) => !isKept(found.get(slot), write));
    return { checked: expected.size, lost: lost.length };
  }

  /** How many writes of the last minute have finished, and how many of them were acknowledged. */
  lastMinute() {
    const recent = this.since(localTime() - 60_000);
    const good = recent.filter((write) => write.term).length;
    return { all: good + recent.filter((write) => write.state === "failed").length, good };
  }
}
