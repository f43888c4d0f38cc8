// The last failover: its cause, how long the election took, and the longest gap between acknowledged writes.
//
// The rules for its start and cause follow those of `pontoon events` (headline.rs).

import { $, el, formatDuration } from "./dom.js";
import { lossTime } from "./model.js";

/** The clocks of members may differ this much before their records are no longer related to each other. */
const CLOCK_SLACK_MS = 2000;
/** A problem may be recorded this long after the failover that it caused. */
const PROBLEM_DELAY_MS = 1000;
/** Why a leader transferred leadership, for when no problem gives the details. */
const TRANSFER_REASONS = {
  requested: "a client requested it", priority: "another member has a higher priority", stalled: "it was stalled",
  connectivity: "another member was better connected", slow: "it was slower than another member",
  "packet-loss": "it was losing packets",
};

/** The last failover in `records`, as {old, term, at, cause, elected}. `elected` is the first record of the
 * next leader, if there is one. Null if no leader was lost. */
export function lastFailover(records) {
  const ofKind = (kind) => records.filter((record) => record.kind === kind);
  const [elections, returns] = [ofKind("leader-elected"), ofKind("leader-back")];
  const isFinal = (loss) => !returns.some((back) => back.member === loss.member && back.term === loss.term && back.at >= loss.at);
  const all = ofKind("leader-lost").filter(isFinal);
  if (all.length === 0) return null;
  const term = Math.max(...all.map((loss) => loss.term));
  const losses = all.filter((loss) => loss.term === term);
  const { leader: old, at: noticed } = losses[0];
  const since = elections.find((record) => record.term === term)?.at ?? 0;
  const own = (kind) => ofKind(kind).findLast((record) => record.member === old && record.at >= since && Math.abs(record.at - noticed) < CLOCK_SLACK_MS);
  const transfer = own("handing-over");
  const has = (why) => losses.some((loss) => loss.why === why);
  // A partitioned leader notices the loss later than the others.
  const followers = losses.filter((loss) => loss.member !== old).map(lossTime);
  const at = transfer ? Math.min(transfer.at, noticed) : has("crashed") || has("unfit") || followers.length === 0 ? noticed : Math.max(...followers);

  const isCleared = (problem) => ofKind("problem-cleared").some((record) => record.subject === old && record.problem === problem.problem && record.at >= problem.at && record.at < at);
  const problem = ofKind("problem").findLast((record) => record.subject === old && record.at < noticed + PROBLEM_DELAY_MS && !isCleared(record))?.says;
  const because = (what, why) => (why ? `${what} because ${why}` : what);
  const cause = () => {
    if (transfer?.why === "shutdown" || (!transfer?.why && own("stopping"))) return "was shut down";
    if (transfer) return because("transferred leadership", (["requested", "priority"].includes(transfer.why) ? null : problem) ?? TRANSFER_REASONS[transfer.why]);
    if (has("crashed")) return "crashed";
    if (has("unfit")) return because("was replaced", problem ?? "it was unhealthy");
    return problem ? because("lost leadership", problem) : "stopped responding";
  };
  return { old, term, at, cause: cause(), elected: elections.find((record) => record.term > term) };
}

export class Failover {
  /** `closeUp` is the timeline that shows the failover at its own scale. */
  constructor(closeUp, announce) {
    this.closeUp = closeUp;
    this.announce = announce;
    /** The canary's measurements of the last live failover: {term, gap, check}. */
    this.measured = {};
  }

  /** Draws the last failover of `model` up to `now`. A replay has no canary. */
  draw(model, canary, members, now) {
    const failover = lastFailover(canary ? model.records : model.records.filter((record) => record.at <= now));
    const measured = canary && failover?.elected ? this.measure(model, canary, failover) : {};
    const parts = describe(model, failover, measured, now, canary !== null);
    const box = $("failover");
    const text = parts.map((part) => part.outerHTML).join("");
    if (box.dataset.drawn !== text) box.replaceChildren(...parts);
    box.dataset.drawn = text;

    $("close-up-box").hidden = !failover?.elected;
    if (!failover?.elected) return;
    const gap = measured.gap && { from: measured.gap.from + model.skew, to: measured.gap.to + model.skew };
    const [from, to] = [Math.min(failover.at, gap?.from ?? Infinity), Math.max(failover.elected.at, gap?.to ?? 0)];
    const margin = Math.max(25, (to - from) * 0.6);
    this.closeUp.setModel(model, canary);
    Object.assign(this.closeUp, { window: to - from + 2 * margin, origin: failover.at, highlight: gap ?? { from, to } });
    this.closeUp.draw(to + margin, members, canary ? null : now);
  }

  measure(model, canary, failover) {
    const { term, leader } = failover.elected;
    if (this.measured.term !== term) {
      this.measured = { term };
      this.announce(`${model.name(leader)} is the leader in term ${term}`);
    }
    const measured = this.measured;
    // The start may still move as late records arrive. The last result outlives the canary's history.
    measured.gap = canary.gap(failover.at - model.skew, term) ?? measured.gap;
    if (measured.gap) measured.checking ??= this.check(canary, measured);
    return measured;
  }

  /** Checks that no acknowledged write is lost. */
  async check(canary, measured) {
    for (let attempt = 0; attempt < 10 && measured === this.measured; attempt += 1) {
      try {
        measured.check = await canary.check();
        return;
      } catch {
        await new Promise((done) => setTimeout(done, 500));
      }
    }
  }
}

function describe(model, failover, { gap, check }, now, isLive) {
  if (!failover) return [el("p", { class: "quiet" }, isLive ? "No failover yet. Kill or pause the leader to measure one." : "None up to this moment.")];
  const big = (value, what, kind = "") => el("div", {}, el("span", { class: `big ${kind}` }, value), el("small", {}, what));
  const { elected } = failover;
  const cause = `${model.name(failover.old)} (term ${failover.term}) ${failover.cause}.`;
  if (!elected) {
    return [el("div", { class: "watch" }, big(formatDuration(Math.max(0, now - failover.at)), "without a leader", "running")), el("p", {}, cause)];
  }
  const stopwatch = el("div", { class: "watch" });
  if (gap) stopwatch.append(big(formatDuration(gap.to - gap.from), "longest gap between writes", "gap"));
  stopwatch.append(big(formatDuration(Math.max(0, elected.at - failover.at)), "until the new leader"));
  if (check) stopwatch.append(big(String(check.lost), `writes lost, of ${check.checked} checked`, check.lost ? "bad" : "good"));
  const resolution = gap?.usual ? ` Before the failover, writes were ${formatDuration(gap.usual)} apart.` : "";
  return [stopwatch, el("p", {}, `${cause} ${model.name(elected.leader)} was elected in term ${elected.term}.`, el("span", { class: "quiet" }, resolution))];
}
