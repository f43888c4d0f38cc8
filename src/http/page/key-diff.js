// A line diff between two values. Values can have a megabyte, so both the work and the output are bounded.

import { el, formatBytes, formatNumber } from "./dom.js";
import { toText } from "./key-bytes.js";
import { decompress } from "./kubernetes-compression.js";
import { titleInsteadOf } from "./kubernetes.js";

/** The size of the table for the longest common subsequence. Larger changes are shown as one replacement. */
const MAX_CELLS = 1_000_000;
const MAX_ROWS = 300;
const CONTEXT_LINES = 3;
/** How much of a line is shown: of the part that changed, and of the text on each side of it. */
const MAX_CHANGED_CHARS = 400;
const CONTEXT_CHARS = 80;

/** The lengths of the common start and the common end of two strings or arrays. */
function commonEnds(a, b) {
  const max = Math.min(a.length, b.length);
  let start = 0;
  let end = 0;
  while (start < max && a[start] === b[start]) start += 1;
  while (start + end < max && a.at(-1 - end) === b.at(-1 - end)) end += 1;
  return [start, end];
}

const signed = (sign, lines) => lines.map((text) => ({ sign, text }));

/** The shortest edit script from `a` to `b`. */
function align(a, b) {
  const width = b.length + 1;
  const common = new Uint16Array((a.length + 1) * width);
  for (let i = a.length - 1; i >= 0; i -= 1) {
    for (let j = b.length - 1; j >= 0; j -= 1) {
      const at = i * width + j;
      common[at] = a[i] === b[j] ? common[at + width + 1] + 1 : Math.max(common[at + width], common[at + 1]);
    }
  }
  const rows = [];
  let i = 0;
  let j = 0;
  while (i < a.length && j < b.length) {
    const sign = a[i] === b[j] ? " " : common[(i + 1) * width + j] >= common[i * width + j + 1] ? "-" : "+";
    rows.push({ sign, text: sign === "+" ? b[j] : a[i] });
    if (sign !== "+") i += 1;
    if (sign !== "-") j += 1;
  }
  return rows.concat(signed("-", a.slice(i)), signed("+", b.slice(j)));
}

/** Every line of both values, with its sign. `isExact` is false if the change was too large to align. */
export function diffLines(a, b) {
  const [start, end] = commonEnds(a, b);
  const [removed, added] = [a, b].map((lines) => lines.slice(start, lines.length - end));
  const isExact = removed.length * added.length <= MAX_CELLS;
  const middle = isExact ? align(removed, added) : signed("-", removed).concat(signed("+", added));
  return {
    rows: signed(" ", a.slice(0, start)).concat(middle, signed(" ", a.slice(a.length - end))),
    isExact,
  };
}

/** Gives each removed line the added line that replaces it as `other`, and the reverse. */
function pairReplacements(rows) {
  let removed = [];
  let paired = 0;
  for (const row of rows) {
    if (row.sign === " " || (row.sign === "-" && paired > 0)) [removed, paired] = [[], 0];
    if (row.sign === "-") removed.push(row);
    if (row.sign === "+" && paired < removed.length) {
      row.other = removed[paired].text;
      removed[paired].other = row.text;
      paired += 1;
    }
  }
}

const clip = (text, max) => (text.length > max ? `${text.slice(0, max)}…` : text);

/** The text of a row. In a replaced line the changed part is marked, and is always visible. */
function lineParts({ text, other }) {
  if (other === undefined) return [clip(text, MAX_CHANGED_CHARS)];
  let [start, end] = commonEnds(text, other);
  // Do not split a surrogate pair.
  if (/[\ud800-\udbff]/.test(text.charAt(start - 1))) start -= 1;
  if (/[\udc00-\udfff]/.test(text.charAt(text.length - end))) end -= 1;
  const before =
    start > CONTEXT_CHARS ? `…${text.slice(start - CONTEXT_CHARS, start)}` : text.slice(0, start);
  const changed = clip(text.slice(start, text.length - end), MAX_CHANGED_CHARS);
  return [
    before,
    start + end > 0 ? el("mark", {}, changed) : changed,
    clip(text.slice(text.length - end), CONTEXT_CHARS),
  ];
}

const note = (text) => el("p", { class: "quiet" }, text);

function binaryNote(from, to) {
  if (from === null || to === null)
    return note(`Binary data: ${formatBytes((from ?? to).length)} ${from === null ? "added" : "removed"}.`);
  const offset = formatNumber(commonEnds(from, to)[0]);
  return note(
    `Binary data: ${formatBytes(from.length)} → ${formatBytes(to.length)}. ` +
      `The first difference is at byte ${offset}.`,
  );
}

/** The elements that show the change from one value to another. A value is null if the key did not exist. */
export function renderDiff(from, to, key) {
  if (from === to)
    return [note(from === null ? "The key was deleted, so it has no value." : "The values are identical.")];
  const titles = [from, to].map((value) => titleInsteadOf(value, key)).filter(Boolean);
  if (titles.length > 0) return [note([...new Set(titles)].join(" → "))];
  const texts = [from, to].map((value) => toText(decompress(value ?? "")));
  if (texts.includes(null)) return [binaryNote(from, to)];
  const { rows, isExact } = diffLines(
    from === null ? [] : texts[0].split("\n"),
    to === null ? [] : texts[1].split("\n"),
  );
  pairReplacements(rows);
  const isNearChange = (at) =>
    rows.slice(Math.max(0, at - CONTEXT_LINES), at + CONTEXT_LINES + 1).some((row) => row.sign !== " ");
  const box = el("div", { class: "diff", tabindex: 0, role: "group", "aria-label": "Diff" });
  let at = 0;
  while (at < rows.length && box.childElementCount < MAX_ROWS) {
    const first = at;
    while (at < rows.length && !isNearChange(at)) at += 1;
    if (at > first) {
      box.append(
        el(
          "div",
          { class: "skipped" },
          `  ${formatNumber(at - first)} unchanged ${at - first === 1 ? "line" : "lines"}`,
        ),
      );
    } else {
      box.append(
        el(
          { "-": "del", "+": "ins", " ": "div" }[rows[at].sign],
          {},
          `${rows[at].sign} `,
          ...lineParts(rows[at]),
        ),
      );
      at += 1;
    }
  }
  return [
    box,
    !isExact && note("The change is too large to compare line by line, so it is shown as one replacement."),
    at < rows.length &&
      note(`${formatNumber(rows.length - at)} more lines are not shown. To see them, use pontoon diff.`),
  ].filter(Boolean);
}
