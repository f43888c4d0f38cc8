// The worker that sends and times the canary writes (canary.js).
//
// The writes go through the JSON gateways of all members in turn, at most one at a time to each. So the gap
// between acknowledgements measures the cluster, not the time that the page needs to find another member.
//
// The keys are attached to a lease, so that they are deleted after the page is closed.

import { CANARY_PREFIX, KEYS, WRITE_TIMEOUT_MS } from "./canary-settings.js";
import { encode } from "./dom.js";
import { Gateway } from "./gateway.js";
import { localTime } from "./model.js";

/** A write that takes longer is drawn as slow. */
const SLOW_MS = 100;
/** How long a member is skipped after the connection to it failed. */
const BACKOFF_MS = 1000;
const LEASE_SECONDS = 60;
/** The errors that the user must act on. The page shows an outage in other ways. */
const REFUSALS = {
  NoSpace: "The cluster is out of space.",
  NotLoggedIn: "Log in to write.",
  PermissionDenied: `You may not write under ${CANARY_PREFIX}.`,
};

/** From the page: {interval, urls, base, cluster, token}. Without an interval, the canary is off. */
let settings = { interval: null };
/** By client URL: {url, lane, isBusy, hasWorked, retryAt, usedAt}. */
const targets = new Map();
let workingUrl, prefix, lease, granting, timer;
let lastNumber = 0;

const gateway = new Gateway({ emit() {} });

addEventListener("message", ({ data }) => {
  if (data.interval !== settings.interval) {
    clearInterval(timer);
    if (data.interval) timer = setInterval(tick, data.interval);
  }
  settings = data;
  gateway.token = data.token;
  Object.assign(gateway.feed, { base: data.base, cluster: data.cluster });
});
setInterval(keepAlive, (LEASE_SECONDS * 1000) / 4);
reset();

/** Starts again, with new keys and a new lease. */
function reset() {
  prefix = `${CANARY_PREFIX}${Math.random().toString(36).slice(2, 8)}/`;
  lease = null;
  postMessage({ prefix });
}

function tick() {
  for (const url of settings.urls)
    if (!targets.has(url)) targets.set(url, { url, lane: targets.size, retryAt: 0, usedAt: 0 });
  const isUsable = ({ isBusy, retryAt }) => !isBusy && localTime() >= retryAt;
  const usable = settings.urls.map((url) => targets.get(url)).filter(isUsable);
  const [target] = usable.sort((a, b) => a.usedAt - b.usedAt);
  if (target) send(target);
}

async function ensureLease(signal, url) {
  if (lease) return;
  granting ??= gateway.call("/v3/lease/grant", { TTL: LEASE_SECONDS }, signal, url).finally(() => (granting = null));
  lease = (await granting).ID;
}

async function keepAlive() {
  if (!lease || !settings.interval) return;
  try {
    const response = await gateway.call("/v3/lease/keepalive", { ID: lease }, AbortSignal.timeout(5000), workingUrl);
    if (Number(response.result?.TTL ?? 0) <= 0) reset();
  } catch {
    // Without a leader no lease is renewed. The next leader extends all of them to their full TTL.
  }
}

async function send(target) {
  const { url, lane } = target;
  const number = (lastNumber += 1);
  const write = { number, url, lane, at: localTime(), state: "pending", interval: settings.interval, prefix };
  Object.assign(target, { isBusy: true, usedAt: write.at });
  postMessage({ write, prefix });
  const signal = AbortSignal.timeout(WRITE_TIMEOUT_MS);
  try {
    await ensureLease(signal, url);
    const put = { key: encode(write.prefix + (number % KEYS)), value: encode(String(number)), lease };
    const { header } = await gateway.call("/v3/kv/put", put, signal, url);
    write.done = localTime();
    write.term = Number(header.raft_term);
    write.revision = Number(header.revision);
    write.state = write.done - write.at < SLOW_MS ? "good" : "slow";
    target.hasWorked = true;
    workingUrl = url;
  } catch (error) {
    write.done = localTime();
    // `fetch` reports network errors as a TypeError.
    if (error instanceof TypeError && !signal.aborted) target.retryAt = write.done + BACKOFF_MS;
    // The browser may be unable to reach a member's advertised URL, which is not the cluster's failure.
    write.state = target.hasWorked || url === settings.base ? "failed" : "skipped";
    write.refusal = REFUSALS[error.kind];
    if (error.kind === "LeaseNotFound") reset();
  }
  target.isBusy = false;
  postMessage({ write, prefix });
}
