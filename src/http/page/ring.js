// The ring: the members, and either the links between them or the messages of one step of an election.

import { $, escapeControls, setChildren, setTermColour, svg } from "./dom.js";
import { roleSymbol, roleText } from "./members.js";
import { isStaleLeader } from "./model.js";

const NODE_RADIUS = 20;

/** Draws the members of a sample with their links. */
export function drawRing(sample, leader) {
  const { members } = sample;
  const place = placer(members);
  const links = members.flatMap((a, at) =>
    members.slice(at + 1).map((b) => {
      const state = linkState(a, b);
      // Heartbeats run along the leader's links.
      const [from, to] = b === leader ? [b, a] : [a, b];
      const beat = state === "up" && from === leader ? " beat" : "";
      return svg("path", { class: `link ${state}${beat}`, d: `M${place(from.id)}L${place(to.id)}` });
    }),
  );
  const nodes = members.map((member) => {
    const state = { ...member.figures, alive: member.alive, isMinority: isStaleLeader(member) };
    return node(member, state, member === leader, place(member.id));
  });
  show([...links, ...nodes], members.map((member) => `${member.name}: ${roleText(member)}`).join(", "));
}

/** Draws a step of an election (election.js). */
export function drawStep(members, { says, states, messages }) {
  const place = placer(members);
  const arrows = messages
    .filter(({ from, to }) => place(from) && place(to))
    .map(({ from, to, kind }) => arrow(place(from), place(to), kind));
  const nodes = members.map((member) => {
    const state = states.get(member.id) ?? {};
    return node(member, state, state.alive && state.role === "leader" && !state.isMinority, place(member.id));
  });
  const caption = svg("text", { class: "caption", x: 8, y: 16 }, "Replay");
  show([caption, ...arrows, ...nodes], says);
}

function show(parts, label) {
  // Unchanged parts stay, so that their animation is not restarted.
  setChildren($("ring"), parts);
  $("ring").ariaLabel = escapeControls(label);
}

/** Returns a function from a member's id to its position. */
function placer(members) {
  const positions = members.map(({ id }, at) => {
    const angle = (2 * Math.PI * at) / members.length - Math.PI / 2;
    const radius = members.length === 1 ? 0 : 82;
    return [id, [120 + radius * Math.cos(angle), 128 + radius * Math.sin(angle)]];
  });
  return (id) => positions.find(([other]) => other === id)?.[1];
}

/** Whether two members reach each other, as reported by those of the two that respond. */
function linkState(a, b) {
  const reported = (from, to) => (from.alive ? from.figures.links[to.id]?.up : undefined);
  const reports = [reported(a, b), reported(b, a)].filter((report) => report === true || report === false);
  if (reports.includes(false)) return reports.includes(true) ? "one-way" : "down";
  if (reports.length > 0) return "up";
  return a.alive && b.alive ? "" : "down";
}

/** A member whose state was not recorded has no symbol. */
function node({ id, name }, { alive, role, term, isMinority }, isLeader, [x, y]) {
  const group = svg(
    "g",
    {},
    svg("circle", { class: alive ? "node" : "node gone", cx: x, cy: y, r: NODE_RADIUS }),
    svg("text", { class: "in", x, y }, alive === undefined ? "" : roleSymbol(alive, role, isMinority && role === "leader")),
    svg("text", { x, y: y < 118 ? y - 30 : y + 40 }, escapeControls(name || id)),
  );
  if (isLeader) group.append(svg("circle", { class: "crown", cx: x, cy: y, r: NODE_RADIUS + 5 }));
  setTermColour(group, term ?? 0);
  return group;
}

/** An arrow between the edges of two members. A request without a response ends halfway, in a cross. */
function arrow([x, y], [toX, toY], kind) {
  const distance = Math.hypot(toX - x, toY - y);
  const [start, end] = [NODE_RADIUS + 7, kind === "none" ? distance / 2 : distance - NODE_RADIUS - 8];
  const tip = kind === "none" ? "m-6-6 12 12m0-12-12 12" : "m-9-6 9 6-9 6";
  const degrees = (Math.atan2(toY - y, toX - x) * 180) / Math.PI;
  return svg(
    "g",
    { class: `message ${kind}`, transform: `translate(${x} ${y}) rotate(${degrees}) translate(${start})` },
    svg("path", { d: `M0 0H${end - start}${tip}` }),
  );
}
