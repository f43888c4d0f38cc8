// The web page of a member: the state of the cluster as seen from that member, drawn four times a second. If
// the member dies, the page switches to another one.

import { $, formatTime, el, formatNumber, setText, formatDuration, sync } from "./dom.js";
import { Feed, GatewayClient, withoutSlash } from "./feed.js";
import { Model } from "./model.js";
import { Members } from "./members.js";
import { Timeline } from "./timeline.js";
import { Canary } from "./canary.js";
import { Failover } from "./failover.js";
import { Events } from "./events.js";
import { Log } from "./log.js";
import { Keys } from "./keys.js";
import { Faults } from "./faults.js";
import { reportedProblems } from "./problems.js";
import { Incident } from "./incident.js";

const BANNER_DELAY_MS = 500;

const announce = (text) => setText($("announce"), text);
const feed = new Feed(location.origin);
const gateway = new GatewayClient(feed);
const model = new Model();
const faults = new Faults(announce);
const members = new Members();
const canary = new Canary(gateway);
const timeline = new Timeline($("lanes"), $("lanes-hint"), seek);
timeline.setModel(model, canary);
const failover = new Failover(new Timeline($("close-up"), $("close-up-hint"), seek), announce);
const events = new Events(model);
const log = new Log();
const keys = new Keys(gateway);
new Incident(showIncident);

/** The saved incident that is shown, or null for the live cluster. */
let replay = null;
/** The time that is shown, or null for now. */
let selectedTime = null;
/** The length of the timeline; 0 for everything. */
let windowSeconds = 60;
let wasConnected = false;
let bannerTimer = null;
/** Members that the page has left because of their current network problem. */
const avoided = new Set();

const currentModel = () => replay ?? model;

function draw() {
  if (replay) return drawReplay();
  const now = model.samples.at(-1);
  if (!now) return;
  const sample = selectedTime ? model.sampleAt(selectedTime) : now;
  const leader = Model.leader(sample);
  drawHeadline(sample, leader);
  members.draw(sample, leader, faults);
  drawTimeline(now.now, now.members);
  failover.draw(model, canary, now.members, model.now());
  events.draw(selectedTime ?? Infinity);
  log.draw(sample, leader);
  const { all, good } = canary.lastMinute();
  setText($("canary-says"), !canary.on && all === 0 ? "Enable canary writes to measure availability: up to 100 small writes per second, under pontoon/canary/."
    : `${good} of ${all} canary writes in the last minute were acknowledged within 0.9 s. ${canary.lastError}`);
}

function drawReplay() {
  const sample = replay.sampleAt(selectedTime);
  const leader = Model.leader(sample);
  drawHeadline(sample, leader);
  members.draw(sample, leader, null);
  drawTimeline(replay.now(), replay.allMembers);
  failover.draw(replay, null, replay.allMembers, selectedTime);
  events.draw(selectedTime);
}

/** Shows a saved incident, or the live cluster for null. */
function showIncident(saved) {
  replay = saved;
  document.body.classList.toggle("replaying", replay !== null);
  timeline.setModel(currentModel(), replay ? null : canary);
  events.setModel(currentModel());
  seek(replay ? replay.initialTime() : model.now());
}

/** Draws the part of the timeline around the selected time. */
function drawTimeline(now, allMembers) {
  const begin = currentModel().startTime();
  const all = Math.max(5000, now - begin);
  // A short incident fills the whole width; the live timeline is never stretched.
  timeline.window = !windowSeconds || (replay && all < windowSeconds * 1000) ? all : windowSeconds * 1000;
  const end = selectedTime ? Math.min(now, Math.max(selectedTime + timeline.window / 2, begin + timeline.window)) : now;
  $("waiting").hidden = true;
  timeline.draw(end, allMembers, selectedTime);
}

function drawHeadline(sample, leader) {
  const figures = sample.members.filter((member) => member.alive).map((member) => member.figures);
  setText($("head-leader"), leader ? leader.name : "none");
  setText($("head-term"), Math.max(0, ...figures.map((one) => one.term)));
  setText($("head-committed"), formatNumber(Math.max(0, ...figures.map((one) => one.committed))));
  setText($("head-rate"), `${formatNumber(sample.members.reduce((sum, member) => sum + (member.alive ? member.rate : 0), 0))}/s`);
  // Incidents saved by earlier versions lack these fields.
  const { spare, alarms = [], warnings = [] } = sample;
  setText($("head-spare"), spare === undefined ? "–" : spare === null ? "no quorum" : spare);
  $("head-spare").classList.toggle("wrong", spare === null);
  const problems = reportedProblems(sample).map((problem) => problem.says);
  for (const [id, texts] of [["alarms", alarms], ["problems", problems], ["warnings", warnings]]) {
    $(id).hidden = texts.length === 0;
    setText($(id), texts.join(" · "));
  }
  document.title = replay ? `${replay.file} – Pontoon` : `${leader ? `leader ${leader.name}` : "no leader"} – Pontoon`;
}

feed.addEventListener("hello", ({ detail }) => {
  model.electionMs = detail.election_ms;
  $("login-open").hidden = !detail.auth;
  setText($("about"), `Pontoon ${detail.version}, cluster ${detail.cluster}.`);
  faults.connect(detail.control);
  // `pontoon cluster` is for experiments, so canary writes start enabled.
  if (detail.control && !wasConnected) setCanary(true);
  if (!wasConnected) keys.start(detail.auth);
  wasConnected = true;
});

feed.addEventListener("members", ({ detail }) => {
  model.addSample(detail);
  feed.addUrls(detail.members.flatMap((member) => member.urls));
  const here = detail.members.find((member) => member.here);
  const cannotServe = detail.members.filter((member) => !member.alive || !(member.voter || member.read_replica));
  canary.excluded = new Set(cannotServe.flatMap((member) => member.urls.map(withoutSlash)));
  drawMemberSelect(detail.members, here);
  avoidIsolatedMember(detail, here);
  if (!replay) draw();
});

/** A member that cannot reach its peers cannot show them either, so the page tries another one, once. */
function avoidIsolatedMember(sample, here) {
  const problems = reportedProblems(sample);
  if (problems.length === 0) avoided.clear();
  const isIsolated = problems.some(({ member, problem }) => member === here?.id && ["outbound-blocked", "partitioned"].includes(problem));
  if (!isIsolated || avoided.has(here.id) || sample.members.some((member) => member.alive && !member.here)) return;
  avoided.add(here.id);
  feed.switchTo(feed.bases[(feed.at + 1) % feed.bases.length]);
}

/** Lists the members that the page can connect to. */
function drawMemberSelect(all, here) {
  const reached = all.filter((member) => member.urls.length > 0);
  sync($("through"), reached, (member) => member.id, (member) => el("option", { value: member.urls[0] }, member.name), (option, member) => {
    option.selected = member.id === here?.id;
  });
}
$("through").addEventListener("change", (event) => feed.switchTo(event.target.value));

feed.addEventListener("journal", ({ detail }) => {
  model.addRecords(detail);
  if (!replay) draw();
});

feed.addEventListener("lost", ({ detail }) => {
  const here = model.samples.at(-1)?.members.find((member) => member.here);
  // The next member usually responds at once, and the banner would only make the page jump.
  bannerTimer = setTimeout(() => ($("banner").hidden = false), BANNER_DELAY_MS);
  setText($("banner"), `${here?.name ?? detail} is not responding: connecting to another member…`);
});

feed.addEventListener("connected", () => {
  if (bannerTimer) announce("Connected to another member");
  clearTimeout(bannerTimer);
  $("banner").hidden = true;
});

// Keep the clock running while no member is connected.
setInterval(() => feed.isConnected || replay || draw(), 500);
addEventListener("resize", draw);

/** Shows the state at `time`. In the live view the newest moment means "follow the present". */
function seek(time) {
  const [begin, now] = [currentModel().startTime(), currentModel().now()];
  selectedTime = !replay && time >= now - 400 ? null : time;
  $("live").hidden = selectedTime === null || replay !== null;
  $("scrub").value = selectedTime === null ? 1000 : (1000 * (selectedTime - begin)) / Math.max(1, now - begin);
  $("scrub").setAttribute("aria-valuetext", selectedTime === null ? "now" : replay ? formatTime(selectedTime) : `${formatDuration(now - selectedTime)} ago`);
  setText($("scrub-at"), selectedTime === null ? "now" : formatTime(selectedTime));
  draw();
}

$("scrub").addEventListener("input", (event) => {
  const [begin, now] = [currentModel().startTime(), currentModel().now()];
  seek(begin + (Number(event.target.value) / 1000) * (now - begin));
});

const backToNow = () => seek(currentModel().now());
$("live").addEventListener("click", backToNow);

/** Moves to the next event, or to the previous one. */
function step(forward) {
  const { records } = currentModel();
  const at = selectedTime ?? Infinity;
  const next = forward ? records.find((record) => record.at > at) : records.findLast((record) => record.at < at);
  if (next) seek(next.at);
  else if (forward) backToNow();
}
$("before").addEventListener("click", () => step(false));
$("after").addEventListener("click", () => step(true));

$("window").addEventListener("change", (event) => {
  windowSeconds = Number(event.target.value);
  draw();
});

function setCanary(on) {
  $("canary").checked = on;
  canary.set(on);
}
$("canary").addEventListener("change", (event) => setCanary(event.target.checked));

function setExplain(on) {
  $("explain").checked = on;
  $("events").classList.toggle("explained", on);
  try {
    localStorage.setItem("pontoon-explain", on ? "1" : "");
  } catch {
    // Storage may be disabled: then the choice lasts as long as the page.
  }
}
$("explain").addEventListener("change", (event) => setExplain(event.target.checked));
try {
  setExplain(localStorage.getItem("pontoon-explain") === "1");
} catch {
  setExplain(false);
}

$("login-open").addEventListener("click", () => $("login").showModal());
$("login").querySelector("form").addEventListener("submit", async (event) => {
  if (event.submitter?.value !== "ok") return;
  event.preventDefault();
  try {
    const response = await gateway.call("/v3/auth/authenticate", { name: $("user").value, password: $("password").value });
    gateway.token = response.token;
    $("password").value = "";
    setText($("login-open"), $("user").value);
    $("login").close();
    keys.reset();
  } catch (error) {
    setText($("login-says"), error.message);
  }
});

addEventListener("keydown", (event) => {
  const typing = event.target.closest("input:not([type=checkbox]):not([type=range]), textarea, select, dialog");
  if (typing || event.ctrlKey || event.metaKey || event.altKey) return;
  const member = event.target.closest(".member");
  if (member && faults.onKey(member, event.key)) return event.preventDefault();
  const action = {
    e: () => setExplain(!$("explain").checked),
    c: () => setCanary(!$("canary").checked),
    n: backToNow,
    ",": () => step(false),
    ".": () => step(true),
    o: () => $("open").click(),
    "/": () => $("prefix").focus(),
  }[event.key];
  if (!action) return;
  event.preventDefault();
  action();
});
