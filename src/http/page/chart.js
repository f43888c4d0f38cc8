// A line chart over time.

import { el, formatMoment, setChildren, svg } from "./dom.js";

const MIN_WINDOW_MS = 30_000;
/** Points that are further apart are not connected. */
const MAX_GAP_MS = 10_000;

/** The next round number that is not smaller. */
function roundUp(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 4, 6, 10].find((factor) => factor * unit >= value) * unit;
}

/** Draws one line for each of the `fields` of the points, which have their time in `at`. Null is a gap. */
export function drawChart(box, points, fields, format) {
  const end = points.at(-1)?.at ?? Date.now();
  const begin = Math.min(points[0]?.at ?? end, end - MIN_WINDOW_MS);
  const top = roundUp(Math.max(2, ...points.flatMap((point) => fields.map((field) => point[field]))));
  const line = (field) => {
    const steps = points.map((point, at) => {
      if (point[field] === null) return "";
      const x = (100 * (point.at - begin)) / (end - begin);
      const y = 100 - (100 * point[field]) / top;
      const before = points[at - 1];
      const isConnected = before && before[field] !== null && point.at - before.at < MAX_GAP_MS;
      // The empty stroke makes a single point visible.
      return `${isConnected ? "L" : "M"}${x.toFixed(2)} ${y.toFixed(1)}h0`;
    });
    return svg("path", { class: field, d: steps.join("") });
  };
  const labels = (axis, texts) => el("div", { class: axis }, ...texts.map((text) => el("span", {}, text)));
  const grid = svg("path", { class: "grid", d: "M0 0H100M0 50H100M0 100H100" });
  setChildren(box, [
    labels("y", [format(top), format(top / 2), "0"]),
    svg("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, grid, ...fields.map(line)),
    labels("x", [begin, end].map(formatMoment)),
  ]);
}
