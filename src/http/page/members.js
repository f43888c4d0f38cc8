// The members as cards.

import {
  $,
  el,
  formatBytes,
  formatNumber,
  formatMoment,
  setTermColour,
  setText,
  formatDuration,
  sync,
} from "./dom.js";
import { isStaleLeader } from "./model.js";
import { problemLabel, reportedProblems } from "./problems.js";

/** A symbol for each role, so that it does not depend on colour. */
const ROLE_SYMBOLS = { leader: "★", follower: "●", candidate: "?", learner: "◇", stopped: "■" };

/** `isStale` is set for a leader without a majority. */
export const roleSymbol = (alive, role, isStale) => (!alive ? "✕" : isStale ? "☆" : (ROLE_SYMBOLS[role] ?? ""));

/** A member's role or its failure, as text. */
export function roleText(member) {
  if (!member.figures) return member.downSince ? "no answer" : "not reached yet";
  if (!member.alive) return "no answer";
  const { role } = member.figures;
  if (member.read_replica) return member.figures.leader ? "read replica" : "read replica without a leader";
  if (isStaleLeader(member)) return member.isPartitioned ? "old leader, partitioned" : "leader without a majority";
  if (member.isPartitioned) return "partitioned";
  if (role === "follower" && !member.figures.leader) return "without a leader";
  return role;
}

/** Marks a member that does not vote, unless `roleText` already shows that it is a read replica. */
function roleSuffix(member) {
  if (member.read_replica) return member.alive ? "" : ", read replica";
  return member.voter ? "" : ", non-voting";
}

function electionTimeout({ election_timeout_ms: ms, election_timeout_reason: reason }) {
  if (ms === undefined) return "";
  return `election timeout ${formatDuration(ms)}${reason ? `, because ${reason}` : ""}`;
}

export class Members {
  /** `faults` adds its buttons to the cards; null for a read-only view. */
  draw(sample, leader, faults) {
    this.faults = faults;
    const head = Math.max(...sample.members.map((member) => member.figures?.last ?? 0), 0);
    const problems = reportedProblems(sample);
    sync(
      $("members"),
      sample.members,
      (member) => member.id,
      (member) => this.card(member),
      (card, member) => {
        this.update(card, member, leader, head);
        drawProblems(
          card,
          member,
          problems.filter((problem) => problem.member === member.id),
        );
      },
    );
  }

  card(member) {
    const bar = (name) => [
      el("span", {}, name),
      el("span", { class: "bar" }, el("span")),
      el("span", { class: "n" }),
    ];
    const card = el("article", { class: "member", tabindex: 0, "aria-label": member.name || member.id });
    card.append(
      el(
        "header",
        {},
        el("h3", {}, member.name || member.id),
        el("span", { class: "role" }),
        el("span", { class: "chip" }),
      ),
      el("ul", { class: "problems" }),
      el("div", { class: "acts" }),
      el(
        "details",
        {},
        el("summary", {}, "Details"),
        el("div", { class: "bars" }, ...bar("Log"), ...bar("Committed"), ...bar("Applied")),
        el("p", { class: "facts" }, ...Array.from({ length: 8 }, () => el("span"))),
        el("div", { class: "acts devices" }),
      ),
    );
    return card;
  }

  update(card, member, leader, head) {
    const figures = member.figures;
    const shape = roleSymbol(member.alive, figures?.role, isStaleLeader(member));
    card.classList.toggle("gone", !member.alive);
    const name = card.querySelector(".role");
    name.classList.toggle("leader", member.alive && figures.role === "leader" && !isStaleLeader(member));
    setText(name, `${shape} ${roleText(member)}${roleSuffix(member)}`);
    setText(card.querySelector(".chip"), figures?.term ? `term ${figures.term}` : "–");
    if (figures) setTermColour(card, figures.term);
    const values = [figures?.last, figures?.committed, figures?.applied];
    card.querySelectorAll(".bar > span").forEach((bar, at) => {
      // The width represents the last hundred entries: a lag of one is visible, and one of a thousand leaves
      // the bar empty.
      bar.style.width = `${values[at] === undefined ? 0 : Math.max(0, 100 - (head - values[at]))}%`;
    });
    card.querySelectorAll(".bars .n").forEach((n, at) => {
      const lag = head - (values[at] ?? 0);
      setText(
        n,
        values[at] === undefined
          ? "–"
          : `${formatNumber(values[at])}${lag > 0 ? ` (−${formatNumber(lag)})` : ""}`,
      );
    });
    const facts = card.querySelectorAll(".facts span");
    const link = member.alive && leader && leader.id !== member.id ? leader.figures.links[member.id] : undefined;
    const rttUs = link?.up === false ? undefined : link?.rtt_us;
    setText(facts[0], member.alive ? `${formatNumber(member.rate)} req/s` : lastContact(member));
    setText(
      facts[1],
      rttUs ? `${(rttUs / 1000).toFixed(rttUs < 10_000 ? 2 : 0)} ms round trip to the leader` : "",
    );
    const revision = figures?.revision === undefined ? "" : `revision ${formatNumber(figures.revision)}`;
    setText(facts[2], revision && !member.alive ? `last reported ${revision}` : revision);
    setText(
      facts[3],
      figures?.snapshot !== undefined ? `snapshot at entry ${formatNumber(figures.snapshot)}` : "",
    );
    const { bytes, quota, free_disk: free, certificate_expires: expires } = figures ?? {};
    setText(
      facts[4],
      bytes === undefined ? "" : `${formatBytes(bytes)}${quota ? ` of ${formatBytes(quota)}` : ""}`,
    );
    setText(facts[5], free ? `${formatBytes(free)} free on disk` : "");
    setText(
      facts[6],
      expires ? `certificate expires ${new Date(expires * 1000).toISOString().slice(0, 10)}` : "",
    );
    setText(facts[7], member.alive && member.voter ? electionTimeout(figures) : "");
    const [acts, devices] = card.querySelectorAll(".acts");
    const hadFocus = card.contains(document.activeElement);
    if (this.faults) {
      this.faults.buttons(acts, member);
      this.faults.devices(devices, member);
    } else {
      acts.replaceChildren();
      devices.replaceChildren();
    }
    setText(card.querySelector("summary"), devices.children.length > 0 ? "Details and faults" : "Details");
    // A button such as "Kill -9" disappears once it has worked. The card has the keys for the next action.
    if (hadFocus && !card.contains(document.activeElement)) card.focus({ preventScroll: true });
  }
}

/** Lists a member's problems on its card, and the reason if it cannot serve. */
function drawProblems(card, member, problems) {
  const lines = member.minoritySince === undefined ? reported(member, problems) : [minority(member)];
  card.classList.toggle("sick", lines.length > 0);
  sync(
    card.querySelector(".problems"),
    lines,
    ([label]) => label,
    ([label]) => el("li", {}, el("strong", {}, `${label}: `), el("span")),
    (item, [, text]) => setText(item.lastChild, text),
  );
}

function reported(member, problems) {
  const lines = problems.map((problem) => [problemLabel(problem), problem.says]);
  if (member.alive && member.figures.unavailable) lines.push(["cannot serve", member.figures.unavailable]);
  return lines;
}

/** The cause of all other problems of a member that reaches no majority. */
function minority({ figures: { role, last, committed } }) {
  const cause = "it is running, but reaches no majority.";
  if (role !== "leader") return ["cannot serve", cause];
  const waiting = last > committed ? ` Entries that it cannot commit: ${formatNumber(last - committed)}.` : "";
  return ["cannot commit", cause + waiting];
}

export function lastContact(member) {
  if (member.downSince) return `down since ${formatMoment(member.downSince)}`;
  return member.age_ms === null ? "no contact yet" : `last contact ${formatDuration(member.age_ms)} ago`;
}
