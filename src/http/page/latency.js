// The latency of key and lease requests, from the histograms in the members' /metrics.

import { withoutSlash } from "./feed.js";

const BUCKET = /^etcd_server_request_duration_seconds_bucket\{.*le="([^"]+)".*\} (\d+)$/gm;
const TIMEOUT_MS = 2000;

const add = (buckets, bound, count) => buckets.set(bound, (buckets.get(bound) ?? 0) + count);

/** A member's cumulative counts by upper bound in milliseconds, summed over all methods. */
async function readBuckets(url) {
  const response = await fetch(`${url}/metrics`, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  const buckets = new Map();
  for (const [, bound, count] of (await response.text()).matchAll(BUCKET)) {
    add(buckets, bound === "+Inf" ? Infinity : bound * 1000, Number(count));
  }
  return buckets;
}

/** Interpolates within a bucket, as Prometheus does. Null if there were no requests. */
function quantile(buckets, share) {
  const rank = share * buckets.get(Infinity);
  if (!(rank > 0)) return null;
  const entries = [[0, 0], ...buckets];
  const at = entries.findIndex(([, count]) => count >= rank);
  const [low, below] = entries[at - 1];
  const [high, upTo] = entries[at];
  return high === Infinity ? low : low + ((high - low) * (rank - below)) / (upTo - below);
}

export class Latency {
  constructor(feed) {
    this.feed = feed;
    /** The last buckets, by member and run. A restart resets the counts. */
    this.previous = new Map();
  }

  /** The median and the 99th percentile since the last call, over the members that the browser can reach. */
  async measure(members) {
    const current = new Map();
    const recent = new Map();
    const read = async ({ id, here, urls, figures }) => {
      const url = here ? this.feed.base : urls.map(withoutSlash).find((url) => this.feed.bases.includes(url));
      if (!url) return;
      const run = `${id} ${figures.run}`;
      const buckets = await readBuckets(url);
      current.set(run, buckets);
      for (const [bound, count] of this.previous.get(run) ?? [])
        add(recent, bound, buckets.get(bound) - count);
    };
    await Promise.allSettled(members.filter((member) => member.alive).map(read));
    this.previous = current;
    return { p50: quantile(recent, 0.5), p99: quantile(recent, 0.99) };
  }
}
