// The last failover: its cause, how long the election took, the longest gap between acknowledged writes, and
// how many of them were lost.

import { $, el, formatDuration, setChildren } from "./dom.js";

export class Failover {
  constructor(announce) {
    this.announce = announce;
    /** The canary's measurements of the last live failover: {key, gap, check}. */
    this.measured = {};
  }

  /** Draws the last failover of `model` up to `now`. A replay has no canary. */
  draw(model, canary, now) {
    const failover = model.lastFailover(canary ? Infinity : now);
    const measured = canary && failover?.elected ? this.measure(model, canary, failover) : {};
    const parts = describe(model, failover, measured, now, canary !== null);
    setChildren($("failover"), parts);
  }

  measure(model, canary, failover) {
    const { term, leader } = failover.elected;
    // A leader that comes back keeps its term.
    const key = term === failover.term ? failover.elected.key : term;
    if (this.measured.key !== key) {
      this.measured = { key };
      this.announce(`${model.name(leader)} is the leader in term ${term}`);
    }
    const measured = this.measured;
    // The start may still move as late records arrive. The last result outlives the canary's history.
    const around = canary.around(failover.at - model.skew, term, failover.noticed_at - model.skew);
    if (!around) return measured;
    measured.gap = canary.gap(around) ?? measured.gap;
    if (canary.canCheck(around)) measured.checking ??= this.check(canary, measured);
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
  if (!failover) return [el("p", { class: "quiet" }, isLive ? "No failover yet." : "None up to this moment.")];
  const big = (value, what, kind = "") =>
    el("div", {}, el("span", { class: `big ${kind}` }, value), " ", el("small", {}, what));
  const { elected } = failover;
  const cause = `${model.name(failover.leader)} (term ${failover.term}) ${model.cause(failover)}.`;
  if (!elected) {
    return [
      el(
        "div",
        { class: "watch" },
        big(formatDuration(Math.max(0, now - failover.at)), "without a leader", "running"),
      ),
      el("p", {}, cause),
    ];
  }
  const stopwatch = el("div", { class: "watch" });
  if (check)
    stopwatch.append(
      big(String(check.lost), `writes lost, of ${check.checked} checked`, check.lost ? "bad" : "good"),
    );
  const isBack = elected.term === failover.term;
  const took = formatDuration(Math.max(0, elected.at - failover.at));
  stopwatch.append(big(took, isBack ? "without a leader" : "until the new leader"));
  if (gap) stopwatch.append(big(formatDuration(gap.to - gap.from), "longest gap between writes"));
  const outcome = isBack ? "is the leader again" : `was elected in term ${elected.term}`;
  const resolution = gap?.usual
    ? ` Before the failover, writes were ${formatDuration(gap.usual)} apart.`
    : "";
  return [
    stopwatch,
    el(
      "p",
      {},
      `${cause} ${model.name(elected.leader)} ${outcome}.`,
      el("span", { class: "quiet" }, resolution),
    ),
  ];
}
