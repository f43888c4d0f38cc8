// Canary writes: small, frequent puts, which show whether the cluster is available to clients and whether it
// keeps what it acknowledged.
//
// The writes go through the JSON gateways of all members in turn, at most one at a time to each. So the gap
// between acknowledgements measures the cluster, not the time that the page needs to find another member.
//
// There are at most 512 keys, under pontoon/canary/, attached to a lease, so that they are deleted after the
// page is closed. After each failover all keys are read back to look for lost writes.

import { decode, encode } from "./dom.js";
import { localTime } from "./model.js";

export const CANARY_PREFIX = "pontoon/canary/";

/** Short enough to resolve a failover of some tens of milliseconds. */
const FAST_INTERVAL_MS = 10;
/** Every write adds a revision, so an idle page writes less often. */
const IDLE_INTERVAL_MS = 250;
const IDLE_AFTER_MS = 600_000;
/** A write that takes longer is drawn as slow. */
const SLOW_MS = 100;
/** A write without a response by then counts as not acknowledged. */
const WRITE_TIMEOUT_MS = 900;
/** How long a member is skipped after the connection to it failed. */
const BACKOFF_MS = 1000;
const KEYS = 512;
const LEASE_SECONDS = 60;
const HISTORY_MS = 600_000;
/** Writes may stop this long before a failover starts, as when the leader's disk hangs. */
const LOOK_BACK_MS = 20_000;
/** The errors that the user must act on. The page shows an outage in other ways. */
const REFUSALS = {
  NoSpace: "The cluster is out of space.",
  NotLoggedIn: "Log in to write.",
  PermissionDenied: `You may not write under ${CANARY_PREFIX}.`,
};

export class Canary {
  constructor(gateway) {
    this.gateway = gateway;
    /** Oldest first: {at, done, state, term, prefix, interval, lane}, in local time. */
    this.writes = [];
    /** By client URL: {url, lane, isBusy, hasWorked, retryAt, usedAt}. */
    this.targets = new Map();
    /** The client URLs of members that must get no writes. */
    this.excluded = new Set();
    /** The member that last acknowledged a write. The connected member may be unable to write. */
    this.workingUrl = undefined;
    this.on = false;
    this.number = 0;
    this.lastError = "";
    this.activeAt = localTime();
    for (const kind of ["pointermove", "keydown", "focus"])
      addEventListener(kind, () => (this.activeAt = localTime()));
    this.reset();
  }

  /** Starts again, with new keys and a new lease. */
  reset() {
    this.prefix = `${CANARY_PREFIX}${Math.random().toString(36).slice(2, 8)}/`;
    this.acknowledged = new Map();
    this.lease = null;
  }

  get interval() {
    return document.hidden || localTime() - this.activeAt > IDLE_AFTER_MS
      ? IDLE_INTERVAL_MS
      : FAST_INTERVAL_MS;
  }

  set(on) {
    this.on = on;
    clearInterval(this.timer);
    clearInterval(this.keepAliveTimer);
    if (!on) return;
    this.timer = setInterval(() => this.tick(), FAST_INTERVAL_MS);
    this.keepAliveTimer = setInterval(() => this.keepAlive(), (LEASE_SECONDS * 1000) / 4);
  }

  tick() {
    const now = localTime();
    if (this.interval > FAST_INTERVAL_MS && now - this.writes.at(-1)?.at < this.interval) return;
    const { bases, base } = this.gateway.feed;
    for (const url of bases)
      if (!this.targets.has(url))
        this.targets.set(url, { url, lane: this.targets.size, retryAt: 0, usedAt: 0 });
    const isUsable = ({ url, isBusy, retryAt }) =>
      !isBusy && now >= retryAt && (url === base || !this.excluded.has(url));
    const [target] = [...this.targets.values()].filter(isUsable).sort((a, b) => a.usedAt - b.usedAt);
    if (target) this.write(target);
  }

  async ensureLease(signal, url) {
    if (this.lease) return;
    this.granting ??= this.gateway
      .call("/v3/lease/grant", { TTL: LEASE_SECONDS }, signal, url)
      .finally(() => (this.granting = null));
    this.lease = (await this.granting).ID;
  }

  async keepAlive() {
    if (!this.lease) return;
    try {
      const response = await this.gateway.call(
        "/v3/lease/keepalive",
        { ID: this.lease },
        AbortSignal.timeout(5000),
        this.workingUrl,
      );
      if (Number(response.result?.TTL ?? 0) <= 0) this.reset();
    } catch {
      // Without a leader no lease is renewed. The next leader extends all of them to their full TTL.
    }
  }

  async write(target) {
    const number = (this.number += 1);
    const write = { at: localTime(), state: "pending", interval: this.interval, lane: target.lane };
    Object.assign(target, { isBusy: true, usedAt: write.at });
    this.writes.push(write);
    if (this.writes[0].at < write.at - HISTORY_MS - 10_000) this.writes = this.since(write.at - HISTORY_MS);
    const [prefix, slot] = [this.prefix, number % KEYS];
    const signal = AbortSignal.timeout(WRITE_TIMEOUT_MS);
    try {
      await this.ensureLease(signal, target.url);
      const put = { key: encode(prefix + slot), value: encode(String(number)), lease: this.lease };
      const { header } = await this.gateway.call("/v3/kv/put", put, signal, target.url);
      write.done = localTime();
      write.term = Number(header.raft_term);
      write.prefix = prefix;
      write.state = write.done - write.at < SLOW_MS ? "good" : "slow";
      target.hasWorked = true;
      this.workingUrl = target.url;
      this.lastError = "";
      if (prefix === this.prefix) this.acknowledged.set(slot, { number, revision: Number(header.revision) });
    } catch (error) {
      write.done = localTime();
      // `fetch` reports network errors as a TypeError.
      if (error instanceof TypeError && !signal.aborted) target.retryAt = write.done + BACKOFF_MS;
      // The browser may be unable to reach a member's advertised URL, which is not the cluster's failure.
      write.state = target.hasWorked || target.url === this.gateway.feed.base ? "failed" : "skipped";
      if (error.kind === "LeaseNotFound") this.reset();
      if (write.state === "failed") this.lastError = REFUSALS[error.kind] ?? "";
    }
    target.isBusy = false;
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
   * gap before it. Null if the canary was not writing throughout, as when the browser stalls. */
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
