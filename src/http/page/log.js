// The end of the Raft log: for each entry, whether each member has appended, committed and applied it.

import { $, el, setTermColour, setText, sync } from "./dom.js";

const ROWS = 12;
/** The description and the style of each state. */
const STATES = [
  ["not in its log", "m0"],
  ["in its log", "m1"],
  ["committed", "m2"],
  ["applied", "m3"],
  ["conflicting entry", "m0 other"],
  ["unknown, as it does not respond", "m0 unknown"],
];

export class Log {
  draw(sample, leader) {
    const alive = sample.members.filter((member) => member.figures);
    const longest = leader ?? alive.sort((a, b) => b.figures.last - a.figures.last)[0];
    if (!longest) return;
    const entries = longest.figures.tail.slice(-ROWS).reverse();
    const table = $("log");
    const head = ["Entry", "Command", ...sample.members.map((member) => member.name)];
    if (!table.tHead || table.tHead.textContent !== head.join("")) {
      const cells = head.map((name, at) => el("th", { scope: "col", class: at > 1 ? "c" : "" }, name));
      table.replaceChildren(el("thead", {}, el("tr", {}, ...cells)), el("tbody"));
    }
    sync(
      table.tBodies[0],
      entries,
      (entry) => `${entry.i}.${entry.t}`,
      (entry) => row(entry, sample.members),
      (line, entry) => {
        sample.members.forEach((member, at) => {
          const mark = line.children[at + 2].firstChild;
          const [state, style] = STATES[stateOf(entry, member)];
          const kind = `mark ${style}`;
          if (mark.className === kind) return;
          mark.className = kind;
          mark.title = `${member.name}: ${state}`;
          setText(mark.nextSibling, state);
        });
      },
    );
  }
}

function row(entry, members) {
  const dot = el("span", { class: "dot", title: `term ${entry.t}` });
  setTermColour(dot, entry.t);
  const line = el(
    "tr",
    {},
    el("td", {}, dot, String(entry.i)),
    el("td", { class: "what" }, entry.key ? `${entry.what} ${entry.key}` : entry.what),
  );
  for (const _ of members)
    line.append(el("td", { class: "c" }, el("span", { class: "mark m0" }), el("span", { class: "unseen" })));
  setTermColour(line, entry.t);
  return line;
}

/** A member's progress on an entry: an index into STATES. */
function stateOf(entry, member) {
  const figures = member.figures;
  // A member may have received and applied more after its last report.
  if (!member.alive && !(entry.i <= figures?.applied)) return 5;
  if (entry.i > figures.last) return 0;
  const own = figures.tail.find((other) => other.i === entry.i);
  if (own && own.t !== entry.t) return 4;
  if (entry.i <= figures.applied) return 3;
  return entry.i <= figures.committed ? 2 : 1;
}
