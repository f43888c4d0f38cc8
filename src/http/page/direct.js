// Streams from the members that the connected member cannot reach.
//
// To its peers, a partitioned member looks like a dead one. The browser may still reach it, and can then show that
// it is running, and what it does.

import { withoutSlash } from "./feed.js";
import { localTime } from "./model.js";

/** A member whose status is older than this has missed a poll. */
const MISSED_POLL_MS = 600;
/** The pause after a stream has failed. */
const RETRY_MS = 1000;
/** A paused member, or one that has lost power, leaves its stream open. */
const SILENCE_TIMEOUT_MS = 4000;

export class DirectStreams {
  /** `addRecords` receives their journals. */
  constructor(feed, addRecords) {
    Object.assign(this, { feed, addRecords });
    /** By member id: {base, source, sample, at}. `at` is the local time of the last message or failure. */
    this.streams = new Map();
    setInterval(() => this.closeUnused(), RETRY_MS);
  }

  /** Opens a stream to each member that `sample` lacks, and fills in the status that it sends. */
  complete(sample) {
    for (const member of sample.members) {
      const isMissing = member.age_ms === null || member.age_ms > MISSED_POLL_MS;
      const stream = isMissing && !member.here ? this.streamOf(member) : undefined;
      const own = stream?.sample?.members.find(({ here }) => here);
      if (own) Object.assign(member, { figures: own.figures, age_ms: Math.round(localTime() - stream.at) });
    }
  }

  /** The URL of such a member that has a quorum. */
  withQuorum() {
    return [...this.streams.values()].find(({ sample }) => sample && sample.spare !== null)?.base;
  }

  streamOf({ id, urls }) {
    const base = urls.map(withoutSlash).find((url) => this.feed.bases.includes(url));
    if (!this.streams.has(id) && base) this.streams.set(id, this.open(id, base));
    const stream = this.streams.get(id);
    if (stream) stream.usedAt = localTime();
    return stream;
  }

  open(id, base) {
    const source = new EventSource(`${base}/ui/events`);
    const stream = { base, source, sample: null, at: localTime() };
    const fail = () => {
      source.close();
      Object.assign(stream, { sample: null, at: localTime() });
    };
    const on = (kind, handle) => source.addEventListener(kind, ({ data }) => handle(JSON.parse(data)));
    source.addEventListener("error", fail);
    // Through a tunnel, the URL may lead to another member or cluster.
    on("hello", ({ member, cluster }) => (member === id && cluster === this.feed.cluster) || fail());
    on("members", (sample) => Object.assign(stream, { sample, at: localTime() }));
    on("journal", this.addRecords);
    return stream;
  }

  closeUnused() {
    for (const [id, { source, at, usedAt }] of this.streams) {
      const limit = source.readyState === EventSource.CLOSED ? RETRY_MS : SILENCE_TIMEOUT_MS;
      if (localTime() - at < limit && localTime() - usedAt < RETRY_MS) continue;
      source.close();
      this.streams.delete(id);
    }
  }
}
