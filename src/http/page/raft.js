// The Raft view, for the live cluster or a saved incident. Its first screen has the last failover, the members and the
// replay of an election. The timeline, the events and the log are folded, and are drawn only while they are open.

import { feed, gateway, model } from "./connection.js";
import { $, announce, formatTime, isShortcut, setText, formatDuration } from "./dom.js";
import { withoutSlash } from "./feed.js";
import { Model } from "./model.js";
import { Members } from "./members.js";
import { drawRing } from "./ring.js";
import { ElectionPlayer } from "./election-player.js";
import { Timeline } from "./timeline.js";
import { Canary } from "./canary.js";
import { Failover } from "./failover.js";
import { Events } from "./events.js";
import { Log } from "./log.js";
import { Faults } from "./faults.js";
import { Scenarios } from "./scenarios.js";
import { reportedProblems } from "./problems.js";
import { Incident } from "./incident.js";
import { navigate } from "./route.js";

const faults = new Faults(announce);
const members = new Members();
const canary = new Canary(gateway);
const timeline = new Timeline($("lanes"), $("lanes-hint"), seek);
timeline.setModel(model, canary, true);
const scenarios = new Scenarios(faults, () => {
  backToNow();
  return canary.warmUp();
});
const player = new ElectionPlayer(draw);
const failover = new Failover(announce);
const events = new Events(model);
const log = new Log();
new Incident(showIncident);

/** The saved incident that is shown, or null for the live cluster. */
let replay = null;
/** The time that is shown, or null for now. */
let selectedTime = null;
/** The length of the timeline; 0 for everything. */
let windowSeconds = 60;
let isShown = false;

export const raftView = {
  show({ token }) {
    if (token) faults.setToken(token);
    isShown = true;
    setCanary($("canary").checked);
    draw();
  },
  hide() {
    isShown = false;
    player.reset();
    // Canary writes would distort the traffic that the other views show.
    canary.set(false);
  },
};

const currentModel = () => replay ?? model;

function draw() {
  if (!isShown) return;
  if (replay) return drawReplay();
  const now = model.samples.at(-1);
  if (!now) return;
  const sample = selectedTime ? model.sampleAt(selectedTime) : now;
  const leader = Model.leader(sample);
  drawHeadline(sample, leader);
  scenarios.draw(now);
  members.draw(sample, leader, faults);
  if (!player.draw(model, now.members)) drawRing(sample, leader);
  drawTimeline(now.now, now.members);
  failover.draw(model, canary, model.now());
  if ($("fold-events").open) events.draw(selectedTime ?? Infinity);
  if ($("fold-log").open) log.draw(sample, leader);
  const { all, good } = canary.lastMinute();
  setText(
    $("canary-says"),
    !canary.on && all === 0
      ? "Turn on canary writes before a failover, to measure the gap and check for lost writes. " +
          "The page then writes up to 100 times a second, under pontoon/canary/."
      : `${good} of ${all} canary writes in the last minute ` +
          `were acknowledged within 0.9 s. ${canary.lastError}`,
  );
}

function drawReplay() {
  const sample = replay.sampleAt(selectedTime);
  const leader = Model.leader(sample);
  drawHeadline(sample, leader);
  members.draw(sample, leader, null);
  if (!player.draw(replay, replay.allMembers)) drawRing(sample, leader);
  drawTimeline(replay.now(), replay.allMembers);
  failover.draw(replay, null, selectedTime);
  if ($("fold-events").open) events.draw(selectedTime);
}

/** Shows a saved incident, or the live cluster for null. */
function showIncident(saved) {
  replay = saved;
  navigate("raft");
  $("view-raft").classList.toggle("replaying", replay !== null);
  // A saved incident is explored by its timeline.
  if (replay) $("fold-timeline").open = $("fold-events").open = true;
  timeline.setModel(currentModel(), replay ? null : canary, !replay);
  events.setModel(currentModel());
  seek(replay ? replay.initialTime() : model.now());
}

/** Draws the part of the timeline around the selected time. */
function drawTimeline(now, allMembers) {
  if (!$("fold-timeline").open) return;
  const begin = currentModel().startTime();
  const all = Math.max(5000, now - begin);
  // A short incident fills the whole width; the live timeline is never stretched.
  timeline.window = !windowSeconds || (replay && all < windowSeconds * 1000) ? all : windowSeconds * 1000;
  const end = selectedTime
    ? Math.min(now, Math.max(selectedTime + timeline.window / 2, begin + timeline.window))
    : now;
  $("waiting").hidden = true;
  timeline.draw(end, allMembers, selectedTime);
}

const mirrors = (member, peer) => (other) => other.member === peer && other.peers?.includes(member);

function drawHeadline(sample, leader) {
  const figures = sample.members.filter((member) => member.alive).map((member) => member.figures);
  setText($("head-leader"), leader ? leader.name : "none");
  setText($("head-term"), Math.max(0, ...figures.map((one) => one.term)));
  // Incidents saved by earlier versions lack these fields.
  const { spare, alarms = [] } = sample;
  setText($("head-spare"), spare === undefined ? "–" : spare === null ? "no quorum" : spare);
  $("head-spare").classList.toggle("wrong", spare === null);
  // Both ends of a link report its problem.
  const problems = reportedProblems(sample)
    .filter(({ member, peers }, at, all) => !(peers?.length === 1 && all.slice(0, at).some(mirrors(member, peers[0]))))
    .map((problem) => problem.says);
  for (const [id, texts] of [
    ["alarms", alarms],
    ["problems", problems],
  ]) {
    $(id).hidden = texts.length === 0;
    setText($(id), texts.join(" · "));
  }
  document.title = replay
    ? `${replay.file} – Pontoon`
    : `${leader ? `leader ${leader.name}` : "no leader"} – Pontoon`;
}

feed.addEventListener("hello", ({ detail }) => {
  faults.connect(detail.control);
  scenarios.isCompose = detail.compose;
});
// `pontoon cluster` and docker-compose.yml are for experiments, so canary writes start enabled.
const isExperiment = ({ control, compose, auth }) => control || (compose && !auth);
feed.addEventListener("hello", ({ detail }) => isExperiment(detail) && setCanary(true), { once: true });

feed.addEventListener("members", ({ detail }) => {
  const cannotServe = detail.members.filter(
    (member) => !member.alive || member.isPartitioned || !(member.voter || member.read_replica),
  );
  canary.excluded = new Set(cannotServe.flatMap((member) => member.urls.map(withoutSlash)));
  if (!replay) draw();
});
feed.addEventListener("journal", () => replay || draw());

// Keep the clock running while no member is connected.
setInterval(() => feed.isConnected || replay || draw(), 500);
addEventListener("resize", draw);
for (const fold of document.querySelectorAll(".fold")) fold.addEventListener("toggle", draw);

/** Shows the state at `time`. In the live view the newest moment means "follow the present". */
function seek(time) {
  const [begin, now] = [currentModel().startTime(), currentModel().now()];
  player.reset();
  selectedTime = !replay && time >= now - 400 ? null : time;
  // The view must not show the past without the control that leads back.
  if (selectedTime !== null) $("fold-timeline").open = true;
  $("live").hidden = selectedTime === null || replay !== null;
  $("scrub").value =
    selectedTime === null ? 1000 : (1000 * (selectedTime - begin)) / Math.max(1, now - begin);
  $("scrub").setAttribute(
    "aria-valuetext",
    selectedTime === null
      ? "now"
      : replay
        ? formatTime(selectedTime)
        : `${formatDuration(now - selectedTime)} ago`,
  );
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
  const next = forward
    ? records.find((record) => record.at > at)
    : records.findLast((record) => record.at < at);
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
  canary.set(on && isShown);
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

addEventListener("keydown", (event) => {
  if (!isShown || !isShortcut(event)) return;
  const member = event.target.closest(".member");
  if (member && faults.onKey(member, event.key)) return event.preventDefault();
  const action = {
    e: () => {
      $("fold-events").open = true;
      setExplain(!$("explain").checked);
    },
    c: () => setCanary(!$("canary").checked),
    r: () => player.toggle(),
    n: backToNow,
    ",": () => step(false),
    ".": () => step(true),
    o: () => $("open").click(),
  }[event.key];
  if (!action) return;
  event.preventDefault();
  action();
});
