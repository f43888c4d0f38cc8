// The steps of a revert, as a list and as totals.

import { el, formatBytes, formatCount, formatNumber } from "./dom.js";
import { commonPrefix, keyName, toText } from "./key-bytes.js";
import { readObject } from "./kubernetes.js";

/** The limit is for each action, so that many creates cannot hide a few deletes. */
const MAX_LISTED_STEPS = 1000;
const MAX_LISTED_WRITERS = 20;
const PREVIEW_CHARS = 60;
/** The most surprising steps come first. */
const ACTIONS = { skip: "skipped", delete: "to delete", update: "to update", create: "to create" };

/** Shows one or two values. Two are shown from shortly before their first difference. */
function preview(key, pairs) {
  const objects = pairs.map(({ value }) => readObject(value, key)).filter(Boolean);
  if (objects.length > 0) return objects.at(-1).title;
  const texts = pairs.map(({ value }) => toText(value) ?? `(binary, ${formatBytes(value.length)})`);
  const start = Math.max(0, commonPrefix(texts[0], texts[1] ?? "").length - PREVIEW_CHARS / 2);
  const end = start + PREVIEW_CHARS;
  const excerpt = (text) => `${start ? "…" : ""}${text.slice(start, end)}${text.length > end ? "…" : ""}`;
  return texts.map((text) => excerpt(text) || "(empty)").join(" → ");
}

const row = (action, name, detail) =>
  el(
    "li",
    {},
    el("span", { class: action }, action),
    el("span", {}, name),
    el("span", { class: "quiet" }, detail),
  );

const byAction = (steps) =>
  Object.keys(ACTIONS)
    .map((action) => steps.filter((step) => step.action === action))
    .filter((same) => same.length > 0);

/** Such as "3 to create, 1 skipped". */
export const describeSteps = (steps) =>
  byAction(steps)
    .map((same) => `${formatNumber(same.length)} ${ACTIONS[same[0].action]}`)
    .reverse()
    .join(", ");

/** Such as "This discards changes by ann (3 keys), another user (1 key)." The list of steps may be truncated. */
export function describeDiscarded(writes) {
  const counts = new Map();
  for (const { discarded = [] } of writes)
    for (const writer of discarded) counts.set(writer, (counts.get(writer) ?? 0) + 1);
  const names = [...counts].map(([writer, keys]) => `${writer} (${formatCount(keys, "key")})`);
  if (names.length > MAX_LISTED_WRITERS) names.splice(MAX_LISTED_WRITERS, Infinity, "further writers");
  return names.length > 0 && `This discards changes by ${names.join(", ")}.`;
}

export function renderSteps(label, steps) {
  const stepRow = ({ action, key, reason, older, newer, discarded }) => {
    const by = discarded ? ` (changed by ${[...discarded].join(", ")})` : "";
    return row(action, keyName(key), reason ?? preview(key, [newer, older].filter(Boolean)) + by);
  };
  const rows = byAction(steps).flatMap((same) => [
    ...same.slice(0, MAX_LISTED_STEPS).map(stepRow),
    same.length > MAX_LISTED_STEPS &&
      row(same[0].action, `… and ${formatNumber(same.length - MAX_LISTED_STEPS)} more`),
  ]);
  return el("ol", { class: "plan", tabindex: 0, "aria-label": label }, ...rows);
}
