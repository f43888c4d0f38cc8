// The data behind the page: periodic samples of every member's status, and the records of their journals.

/** Ten minutes of samples are kept. */
const MAX_SAMPLES = 2400;
const MAX_RECORDS = 4000;
/** A member whose last status is older than this counts as not responding. */
export const STALE_MS = 1600;
/** A link goes down at most this long after the last contact. An older status was not the last contact. */
const DETECTION_MS = 3000;
/** A member that fails records nothing this long after its last status. */
const LAST_RECORD_MS = 400;
/** Samples that the clock offset is estimated from. */
const SKEW_SAMPLES = 240;
/** Clocks that differ by less are treated as equal. */
const MIN_CLOCK_DIFFERENCE_MS = 500;
/** A rate over a shorter time would show as a spike. */
const MIN_RATE_INTERVAL_MS = 250;

/** The browser's monotonic clock, in milliseconds since 1970. */
export const localTime = () => performance.timeOrigin + performance.now();

/** When the leader of a `leader-lost` record failed. After a crash its connections close at once, while its
 * last message may be a whole heartbeat interval older. */
export const lossTime = (record) => record.at - (record.why === "crashed" ? 0 : record.silent_ms);

export class Model {
  constructor() {
    this.samples = [];
    this.records = [];
    this.failovers = [];
    this.known = new Set();
    this.names = new Map();
    /** How far the connected member's clock is ahead of `localTime`. */
    this.skew = 0;
    this.skews = [];
    this.cachedOutages = null;
  }

  /** The time by the clock of the member that the page is connected to. */
  now() {
    return localTime() + this.skew;
  }

  name(id) {
    return this.names.get(id) || id;
  }

  addSample(sample) {
    // Latency only lowers the estimate, so the highest one is the best, unless the clock itself has changed.
    const skew = sample.now - localTime();
    this.skews =
      Math.abs(skew - this.skew) > MIN_CLOCK_DIFFERENCE_MS
        ? [skew]
        : [...this.skews.slice(-SKEW_SAMPLES), skew];
    this.skew = Math.max(...this.skews);
    this.failovers = sample.leadership?.failovers ?? [];
    delete sample.leadership;
    sample.members.sort((a, b) => (a.name || a.id).localeCompare(b.name || b.id, "en", { numeric: true }));
    sample.receivedAt = Math.round(localTime());
    const before = this.samples.at(-1);
    for (const member of sample.members) {
      if (member.name) this.names.set(member.id, member.name);
      const known = before?.members.find((other) => other.id === member.id);
      // After a switch, the newly connected member may have an older status of this member, or none.
      const knownAge = known?.figures ? known.age_ms + sample.receivedAt - before.receivedAt : Infinity;
      const isOlder = known?.figures?.run !== member.figures?.run || known?.figures?.now > member.figures?.now;
      if (knownAge < (member.age_ms ?? Infinity) && isOlder)
        Object.assign(member, { figures: known.figures, age_ms: knownAge });
      member.alive = member.figures !== null && member.age_ms < STALE_MS && !this.hasCrashed(member, sample);
      member.rate = rate(member, known);
    }
    // Members are polled only while a page is open. If one failed before that, its links show when.
    const reporters = sample.members.filter((member) => member.alive);
    for (const member of sample.members) {
      const links = reporters.map(({ figures }) => figures.links?.[member.id]);
      const times = links.filter((link) => link?.up === false && link.since).map((link) => link.since);
      const seenAt = member.age_ms === null ? 0 : sample.now - member.age_ms;
      if (Math.max(...times) > seenAt + DETECTION_MS) member.downSince = Math.max(...times);
      member.minoritySince = minoritySince(member, sample.members);
      member.isPartitioned = member.minoritySince !== undefined && reporters.some(isUnreachableFrom(member));
    }
    this.samples.push(sample);
    this.cachedOutages = null;
    if (this.samples.length > MAX_SAMPLES) this.samples.shift();
  }

  /** Whether a crash was reported after the member's last status, which may not be stale yet. */
  hasCrashed(member, sample) {
    const crash = this.records.findLast((record) => record.why === "crashed" && record.leader === member.id);
    return crash !== undefined && crash.at > sample.now - member.age_ms;
  }

  /** Adds journal records; returns those that were not known yet. */
  addRecords(journal) {
    const added = [];
    for (const [member, records] of Object.entries(journal)) {
      for (const record of records) {
        const key = `${member} ${record.run} ${record.seq}`;
        if (this.known.has(key)) continue;
        this.known.add(key);
        // In a problem record, `member` is the affected member, not the one that recorded it.
        added.push({ ...record, subject: record.member, member, key });
      }
    }
    if (added.length === 0) return added;
    this.cachedOutages = null;
    added.sort((a, b) => a.at - b.at || a.seq - b.seq);
    this.records = [...this.records, ...added].sort((a, b) => a.at - b.at || a.seq - b.seq);
    for (const old of this.records.splice(0, Math.max(0, this.records.length - MAX_RECORDS)))
      this.known.delete(old.key);
    return added;
  }

  /** The periods without a leader, oldest first, as {leader, term, at, noticed_at, cause, elected}. `elected`
   * is null while the period lasts, and has the old term if the same leader came back.
   *
   * The member lists the terms that have ended (crates/proto/src/status/failover.rs). The others are derived
   * here. A follower that loses its leader may only be partitioned, so its record alone proves nothing. */
  outages() {
    return (this.cachedOutages ??= this.findOutages());
  }

  findOutages() {
    const sample = this.samples.at(-1);
    const gains = this.records.filter(({ kind }) => kind === "leader-elected" || kind === "leader-back");
    const derived = new Map();
    for (const loss of this.records.filter(({ kind }) => kind === "leader-lost")) {
      const { leader, term, member, at } = loss;
      const back = gains.find((gain) => gain.term === term && gain.member === member && gain.at >= at);
      const elected = back ?? gains.find((gain) => gain.term > term) ?? null;
      if (back ? member !== leader : this.failovers.some((failover) => failover.term === term)) continue;
      const isWitness = sample?.members.some(({ id, alive }) => id === member && alive);
      if (!elected && (!isWitness || Model.leader(sample))) continue;
      // Members and files of 0.2.0 list no failovers, so the cause may be unknown.
      const cause = back
        ? "lost contact with the majority"
        : elected
          ? "lost leadership"
          : `is unreachable from ${this.name(member)}`;
      derived.set(back ?? term, { leader, term, at: lossTime(loss), noticed_at: at, cause, elected });
    }
    const all = [...this.failovers, ...derived.values()];
    return all.sort((a, b) => a.term - b.term || a.noticed_at - b.noticed_at);
  }

  /** The last of the outages up to `time`; undefined if there is none. */
  lastFailover(time) {
    const last = this.outages().findLast((outage) => outage.noticed_at <= time);
    return last?.elected?.at > time ? { ...last, elected: null } : last;
  }

  /** The write rate between the leader's reports, as {from, to, rate}. Each write adds one revision. */
  writeRates() {
    const ends = this.outages().map(({ elected }) => elected?.at);
    const rates = [];
    let before;
    for (const sample of this.samples) {
      const leader = Model.leader(sample);
      if (leader?.figures.revision === undefined) continue;
      const report = { at: sample.now - leader.age_ms, revision: leader.figures.revision };
      if (report.revision > before?.revision) {
        // Writes that follow an outage must not be drawn in it.
        const from = Math.max(before.at, ends.findLast((at) => at < report.at) ?? 0);
        const seconds = Math.max(MIN_RATE_INTERVAL_MS, report.at - from) / 1000;
        rates.push({ from, to: report.at, rate: (report.revision - before.revision) / seconds });
      }
      before = report;
    }
    return rates;
  }

  /** The last sample at or before `time`. */
  sampleAt(time) {
    let low = 0;
    let high = this.samples.length - 1;
    while (low < high) {
      const middle = Math.ceil((low + high) / 2);
      if (this.samples[middle].now <= time) low = middle;
      else high = middle - 1;
    }
    return this.samples[low];
  }

  /** The time of the oldest sample or record. */
  startTime() {
    const first = this.samples[0]?.now ?? this.now();
    return Math.min(first, this.records[0]?.at ?? first);
  }

  /** A member's history, as segments {from, to, role, term, alive, isMinority}. Samples are a quarter of a second
   * apart, so the journal supplies the exact time of each change. */
  segments(id) {
    const changes = [];
    const losses = this.records.filter(
      (record) => record.kind === "leader-lost" && record.leader === id && record.member !== id,
    );
    const own = this.records.filter((record) => record.member === id);
    const links = [];
    let ahead = 0;
    for (const sample of this.samples) {
      const member = sample.members.find((one) => one.id === id);
      if (!member?.figures) continue;
      const seenAt = sample.now - member.age_ms;
      const { role, term, now = seenAt } = member.figures;
      if (member.alive) {
        ahead = Math.abs(now - seenAt) > MIN_CLOCK_DIFFERENCE_MS ? now - seenAt : 0;
        changes.push({ at: now - ahead, role, term, alive: true });
        const isMinority = member.minoritySince !== undefined;
        if (isMinority !== (links.at(-1)?.isMinority ?? false))
          links.push({ at: Math.max((member.minoritySince ?? now) - ahead, links.at(-1)?.at ?? 0), isMinority });
      } else if (changes.at(-1)?.alive !== false) {
        // The sample may come from the other side of a partition.
        const isLater = ({ run, at }) =>
          run === member.figures.run && at - ahead > seenAt + LAST_RECORD_MS && at - ahead < sample.now;
        if (own.some(isLater)) continue;
        // It failed at some time after its last status. If it was the leader, its followers recorded when.
        const lostAt = losses.map(lossTime).find((at) => at >= seenAt && at < seenAt + STALE_MS);
        const at = lostAt ?? Math.max(member.downSince ?? seenAt, changes.at(-1)?.at ?? 0);
        changes.push({ at, term, alive: false });
      }
    }
    const first = this.samples[0]?.now ?? Infinity;
    const recorded = own.flatMap((record) => {
      const at = record.at - ahead;
      if (record.kind === "term") return { at, term: record.to, alive: true };
      if (record.kind === "role") return { at, role: record.to, term: record.term, alive: true };
      if (record.kind === "started") return { at, role: "follower", alive: true };
      return record.kind === "stopping" && at < first ? { at, alive: false } : [];
    });
    const all = [...this.reportedTerms(id), ...recorded, ...changes, ...links];
    const segments = [];
    for (const { at, ...change } of all.sort((a, b) => a.at - b.at)) {
      const last = segments.at(-1);
      const next = {
        role: "follower",
        term: 0,
        isMinority: false,
        ...last,
        ...change,
        from: at,
        to: Math.max(at, this.samples.at(-1)?.now ?? at),
      };
      if (["role", "term", "alive", "isMinority"].every((field) => last?.[field] === next[field])) continue;
      if (last) last.to = at;
      segments.push(next);
    }
    return segments;
  }

  /** Whether the leader of an outage kept running while the others replaced it, on the other side of a partition. */
  wasPartitioned({ leader, term, elected }) {
    const segment = this.segments(leader).findLast(({ from }) => from <= elected?.at);
    return elected?.term > term && Boolean(segment?.alive && segment.isMinority && segment.role === "leader");
  }

  /** What happened to the leader of an outage, as a predicate. */
  cause(outage) {
    return this.wasPartitioned(outage) ? "was partitioned from the majority, and kept running" : outage.cause;
  }

  /** The starts and ends of a member's terms as the leader, according to the other members. Its own journal
   * is lost when it dies, and samples exist only since the page was opened. */
  reportedTerms(id) {
    const isSampled = (at) =>
      at >= this.samples[0]?.now && this.sampleAt(at).members.some((one) => one.id === id && one.figures);
    const unsampled = this.outages().filter(({ leader, at }) => leader === id && !isSampled(at));
    return unsampled.flatMap(({ term, at }) => {
      const start = this.records.find((record) => record.kind === "leader-elected" && record.term === term);
      const next = this.records.find((record) => record.member === id && record.at >= at);
      const end = !next || next.kind === "started" ? [{ at, alive: false }] : [];
      return [{ at: start?.at ?? this.startTime(), role: "leader", term, alive: true }, ...end];
    });
  }

  /** The leader in a sample: of the members that claim to be the leader, the one in the highest term. */
  static leader(sample) {
    const isLeader = (member) => member.alive && member.figures.role === "leader" && !isStaleLeader(member);
    return sample?.members.filter(isLeader).sort((a, b) => b.figures.term - a.figures.term)[0];
  }
}

/** A link that still works in one direction is a problem of its own, and no partition. */
const isUnreachableFrom = (member) => (other) => {
  const link = member.figures.links?.[other.id];
  return link?.up === false && !link.inbound;
};

/** Since when a running voter has reached no majority, by its own clock; undefined if it reaches one. */
function minoritySince(member, members) {
  if (!member.alive || !member.voter) return undefined;
  const voters = members.filter(({ voter }) => voter);
  const lost = voters.filter(isUnreachableFrom(member));
  if (lost.length < voters.length / 2) return undefined;
  return Math.max(...lost.map(({ id }) => member.figures.links[id].since ?? 0));
}

/** Whether a member still has the role of leader, but reaches no majority. */
export const isStaleLeader = (member) =>
  member.alive && member.figures.role === "leader" && (member.minoritySince !== undefined || !member.figures.leader);

/** Requests per second, smoothed over about two seconds. */
function rate(member, before) {
  if (!member.figures || !before?.figures || before.figures.run !== member.figures.run) return 0;
  const seconds = (member.figures.now - before.figures.now) / 1000;
  if (seconds <= 0) return before.rate ?? 0;
  const current = (member.figures.requests - before.figures.requests) / seconds;
  return (before.rate ?? current) * 0.85 + current * 0.15;
}
