// Shows the plan of a revert, and applies it once the user confirms.

import { confirm } from "./confirm.js";
import { el, formatBytes, formatCount, formatNumber } from "./dom.js";
import { errorText } from "./feed.js";
import { commonPrefix, keyName, toText } from "./key-bytes.js";
import { exceedsLimit } from "./key-reads.js";
import { renderCommand } from "./revert-command.js";
import { applyPlan } from "./revert-plan.js";

const PREVIEW_CHARS = 60;
/** The most surprising steps come first. */
const ACTIONS = { skip: "skipped", delete: "to delete", update: "to update", create: "to create" };

/** Shows one or two values. Two are shown from shortly before their first difference. */
function preview(pairs) {
  const texts = pairs.map(({ value }) => toText(value) ?? `(binary, ${formatBytes(value.length)})`);
  const start = Math.max(0, commonPrefix(texts[0], texts[1] ?? "").length - PREVIEW_CHARS / 2);
  const end = start + PREVIEW_CHARS;
  const excerpt = (text) => `${start ? "…" : ""}${text.slice(start, end)}${text.length > end ? "…" : ""}`;
  return texts.map((text) => excerpt(text) || "(empty)").join(" → ");
}

function stepRow({ action, key, reason, older, newer }) {
  const detail = reason ?? preview([newer, older].filter(Boolean));
  return el(
    "li",
    {},
    el("span", { class: action }, action),
    el("span", {}, keyName(key)),
    el("span", { class: "quiet" }, detail),
  );
}

/** The text, details and action of the dialog. */
function describePlan(gateway, plan) {
  const command = (text, ...flags) => [el("p", {}, text), ...renderCommand(gateway, plan, flags)];
  if (!plan.steps) {
    return {
      text: "There are too many changes to plan in the browser.",
      details: command("This command prints the plan, and then the command that applies it:"),
    };
  }
  if (plan.steps.length === 0) return { text: "Nothing to revert: the keys already have these values." };
  const groups = Object.keys(ACTIONS).map((action) => plan.steps.filter((step) => step.action === action));
  const totals = groups
    .filter((steps) => steps.length > 0)
    .map((steps) => `${formatNumber(steps.length)} ${ACTIONS[steps[0].action]}`);
  const text = `Plan: ${totals.reverse().join(", ")}.`;
  const details = [
    el("ol", { class: "plan", tabindex: 0, "aria-label": "Plan" }, ...groups.flat().map(stepRow)),
  ];
  if (plan.needsBatches) {
    const why =
      "The plan is too large for one transaction. This command applies it in batches, which is not " +
      "atomic. It skips keys that change in the meantime.";
    details.push(...command(why, "--in-batches", "--yes"));
  }
  if (plan.steps.some((step) => step.older?.lease)) {
    details.push(
      ...command("To include keys whose lease is still alive, unless they are locks:", "--with-leases"),
    );
  }
  if (plan.needsBatches || plan.writes.length === 0) return { text, details };
  details.push(
    el(
      "p",
      { class: "quiet" },
      "This is one transaction. If any of its keys changes first, nothing is written.",
    ),
  );
  return { text, details, action: `Revert ${formatCount(plan.writes.length, "key")}` };
}

/** Resolves to a description of the write, or to null if the user did not request one. */
export async function offerRevert(gateway, title, plan) {
  if (!(await confirm({ title, ...describePlan(gateway, plan) }))) return null;
  let revision;
  try {
    revision = await applyPlan(gateway, plan);
  } catch (error) {
    // Only the write itself shows whether the values exceed --max-request-bytes.
    if (exceedsLimit(error)) return offerRevert(gateway, title, { ...plan, needsBatches: true });
    throw new Error(`The revert was not acknowledged: ${errorText(error)}. A new plan shows what remains.`);
  }
  if (!revision)
    throw new Error("Nothing was written, because a key in the plan has changed. Review a new plan.");
  return `Reverted ${formatCount(plan.writes.length, "key")} at revision ${revision}.`;
}
