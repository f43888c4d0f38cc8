// The Overview: health, members, traffic, space, the archive, the last failover and recent changes.

import { Charts, formatRate } from "./charts.js";
import { refreshClients } from "./clients.js";
import {
  $,
  el,
  formatBytes,
  formatDuration,
  formatMoment,
  formatNumber,
  setChildren,
  setText,
} from "./dom.js";
import { DISCONNECTED, PAUSED, archives, resolveArchives, resolveLargestPrefix, spaceOutlook, verdict } from "./health.js";
import { roleText } from "./members.js";
import { Model } from "./model.js";
import { RecentChanges } from "./recent-changes.js";
import { isPaused } from "./tabs.js";

const DRAW_INTERVAL_MS = 500;
const MEASURE_INTERVAL_MS = 2500;
/** Long enough for the switch to another member. */
const DISCONNECTED_AFTER_MS = 4000;

const figure = (text, level = "") => el("p", { class: `figure ${level}` }, text);
const note = (...parts) => el("p", { class: "quiet" }, ...parts);

export class Overview {
  constructor(feed, gateway, model) {
    this.model = model;
    this.gateway = gateway;
    this.charts = new Charts(feed);
    this.changes = new RecentChanges(gateway);
    this.isShown = false;
    feed.addEventListener(
      "members",
      () => {
        this.draw();
        this.measure();
      },
      { once: true },
    );
    setInterval(() => this.draw(), DRAW_INTERVAL_MS);
    setInterval(() => this.measure(), MEASURE_INTERVAL_MS);
  }

  show() {
    this.isShown = true;
    this.changes.start();
    this.draw();
    this.measure();
  }

  hide() {
    this.isShown = false;
    this.changes.stop();
  }

  measure() {
    const sample = this.model.samples.at(-1);
    if (!sample || !this.isShown || document.hidden || isPaused()) return;
    this.charts.refresh();
    refreshClients(this.gateway);
    resolveLargestPrefix(this.gateway, sample);
    if (this.gateway.user) resolveArchives(this.gateway, sample);
  }

  draw() {
    const sample = this.model.samples.at(-1);
    $("paused").hidden = !isPaused();
    if (isPaused()) return drawHealth(PAUSED);
    if (!sample) return;
    // The header shows the verdict in every view.
    drawHealth(this.model.now() - sample.now > DISCONNECTED_AFTER_MS ? DISCONNECTED : verdict(sample));
    if (!this.isShown) return;
    setChildren(
      $("member-rows"),
      sample.members.map((member) => memberRow(member, Model.leader(sample))),
    );
    setChildren($("space"), describeSpace(sample));
    setChildren($("archive"), describeArchives(archives(sample)));
    setChildren($("last-failover"), describeFailover(this.model, sample));
  }
}

function drawHealth({ level, label, summary, problems, notices = [] }) {
  for (const id of ["status", "health"]) $(id).dataset.level = level;
  for (const id of ["status", "verdict"]) setText($(id), label);
  setText($("verdict-says"), summary);
  const item = ({ found, next }) => el("li", {}, el("strong", {}, found), note(`Next: ${next}.`));
  setChildren($("findings"), problems.map(item));
  setChildren($("notices"), notices.map(({ found, next }) => el("li", { class: "quiet" }, `Note: ${found}. Next: ${next}.`)));
}

function memberRow(member, leader) {
  const { alive, figures } = member;
  const level = !alive ? "bad" : figures.unavailable ? "warn" : "good";
  const lag = alive && leader ? formatNumber(Math.max(0, leader.figures.committed - figures.applied)) : "–";
  const numbers = alive ? [formatRate(member.rate), lag, formatBytes(figures.bytes)] : ["–", "–", "–"];
  return el(
    "tr",
    {},
    el("th", { scope: "row", class: "state", "data-level": level }, member.name || member.id),
    el("td", { class: !alive && "bad" }, roleText(member)),
    ...numbers.map((text) => el("td", { class: "number" }, text)),
  );
}

/** Describes the fullest member, because any member can raise the NOSPACE alarm. */
function describeSpace(sample) {
  const share = ({ bytes, quota }) => (quota ? bytes / quota : 0);
  const statuses = sample.members.filter((member) => member.alive).map((member) => member.figures);
  const [fullest] = statuses.sort((a, b) => share(b) - share(a) || b.bytes - a.bytes);
  if (!fullest) return [];
  const outlook = spaceOutlook(sample);
  const notes = outlook ? [note(`${outlook.found}.`)] : [];
  if (!fullest.quota) return [figure(`${formatBytes(fullest.bytes)}, without a quota`), ...notes];
  const meter = { value: share(fullest), low: 0.8, high: 0.95, optimum: 0, "aria-label": "Share of the quota in use" };
  return [figure(`${formatBytes(fullest.bytes)} of ${formatBytes(fullest.quota)}`), el("meter", meter), ...notes];
}

function describeArchives(findings) {
  if (findings.length === 0) {
    return [
      figure("None reported"),
      note("To undo changes after compaction, start ", el("code", {}, "pontoon archive run"), "."),
    ];
  }
  return findings.flatMap(({ verdict, found }) => [
    verdict === "ok" ? figure("Up to date") : figure("Needs attention", "warn"),
    note(`${found}.`),
  ]);
}

function describeFailover(model, sample) {
  const failover = model.lastFailover(Infinity);
  if (!failover) return [figure("None"), note("The running members have not recorded a failover.")];
  const { at, leader, term, elected } = failover;
  const took = elected && formatDuration(Math.max(0, elected.at - at));
  const outcome = elected
    ? `${model.name(elected.leader)} was ${elected.term === term ? "the leader again" : "elected"} after ${took}.`
    : "No leader has been elected since.";
  const since = elected && sample.spare === null ? " No leader is reachable now." : "";
  return [figure(formatMoment(at)), note(`${model.name(leader)} ${model.cause(failover)}. ${outcome}${since}`)];
}
