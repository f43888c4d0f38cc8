// Shows the plan of a revert, and applies it once the user confirms.

import { cancelConfirmation, confirm, updateConfirmation } from "./confirm.js";
import { $, el, formatCount, formatMoment, formatNumber, setText } from "./dom.js";
import { errorText } from "./gateway.js";
import { exceedsLimit } from "./key-reads.js";
import { readObject } from "./kubernetes.js";
import { renderCommand } from "./revert-command.js";
import { decide } from "./revert-plan.js";
import { describeDiscarded, describeSteps, renderSteps } from "./revert-steps.js";
import { REGRANT_SECONDS, RevertWriter, hasTooManyOperations } from "./revert-writer.js";
import { newUndoId } from "./undo-rule.js";

const ATOMIC = "This is one transaction. If any of its keys changes first, nothing is written.";
const BATCHES =
  "The plan is applied in batches, so clients can see a partly reverted state. Keys that change in the " +
  "meantime are skipped.";
const UNLESS_RENEWED = "unless a client writes them again or renews their lease";
const LEASES =
  `A lease that has ended is replaced with a new one. Its keys expire after ${REGRANT_SECONDS / 60} minutes, ` +
  `${UNLESS_RENEWED}. A lease that is alive keeps its TTL. Do not include keys that act as locks.`;
const RENAMED =
  "The plan deletes a key that has the value of one that is skipped for its lease. If that key was renamed, it " +
  "will have neither name.";
const TOO_MANY = "There are too many changes to plan in the browser.";
const OBJECTS = "Each Kubernetes object needs its own revision, which the page does not support.";
/** After these errors, the transaction was certainly not applied. */
const REFUSALS = ["PermissionDenied", "NotLoggedIn", "NoSpace", "OtherCluster", "RequestTooLarge", "HistoryLost"];

const isWrite = (step) => step.action !== "skip";
const warnBeforeLeaving = (event) => event.preventDefault();

function needsRevisionPerKey(plan) {
  const writes = decide(plan, true).filter(isWrite);
  return writes.length > 1 && writes.some(({ key, older, newer }) => readObject((older ?? newer).value, key));
}

function deletesSkippedValue(steps) {
  const skipped = new Set(
    steps.filter(({ reason, newer }) => reason === "had a lease" && !newer).map(({ older }) => older.value),
  );
  return steps.some(({ action, newer }) => action === "delete" && newer.value && skipped.has(newer.value));
}

export class Revert {
  /** `warning` precedes the plan. `resumed` is the ID of an interrupted run of the same selection. */
  constructor(gateway, title, plan, { warning, resumed }) {
    Object.assign(this, { gateway, title, plan, warning, id: resumed, withLeases: false });
    this.writer = new RevertWriter(gateway, plan.now);
  }

  /** Resolves to {text, level, skipped, revisions, id}, or to null if the user did not request a write. */
  async offer() {
    const { gateway, title, plan } = this;
    const obstacle = plan.differences ? needsRevisionPerKey(plan) && OBJECTS : TOO_MANY;
    if (obstacle) {
      const text = `${obstacle} This command prints the plan, and then the command that applies it:`;
      await confirm({ title, text, details: this.command() });
      return null;
    }
    this.needsBatches ||= await hasTooManyOperations(gateway, decide(plan, true).filter(isWrite));
    if (!(await confirm(this.question()))) return null;
    const steps = decide(plan, this.withLeases);
    try {
      return this.result(steps, await this.apply(steps.filter(isWrite)));
    } catch (error) {
      // Only the write itself shows whether the values exceed --max-request-bytes.
      if (exceedsLimit(error) && !this.needsBatches) {
        this.needsBatches = true;
        return this.offer();
      }
      const outcome = REFUSALS.includes(error.kind) ? "refused" : "not acknowledged";
      const advice = error.kind === "NoSpace"
        ? ` Do not compact past revision ${plan.target}: that discards the values that this revert restores.`
        : "";
      return this.result(steps, `A write was ${outcome}: ${errorText(error)}.${advice}`);
    }
  }

  question() {
    const { title, plan } = this;
    const steps = decide(plan, this.withLeases);
    if (steps.length === 0) return { title, text: "Nothing to revert: the keys already have these values." };
    const writes = steps.filter(isWrite).length;
    const notes = [
      this.warning,
      describeDiscarded(steps.filter(isWrite)),
      deletesSkippedValue(steps) && RENAMED,
    ];
    const details = [
      ...notes.filter(Boolean).map((note) => el("p", { class: "warn" }, note)),
      renderSteps("Plan", steps),
      ...this.leaseOption(),
    ];
    if (writes > 0) {
      const command = this.command(...(this.needsBatches ? ["--in-batches"] : []), "--yes");
      details.push(
        el("p", { class: "quiet" }, this.needsBatches ? BATCHES : ATOMIC),
        el("details", {}, el("summary", {}, "Command line"), ...command),
      );
    }
    const action = writes > 0 ? `Revert ${formatCount(writes, "key")}` : null;
    return { title, text: `Plan: ${describeSteps(steps)}.`, details, action };
  }

  leaseOption() {
    const writes = decide(this.plan, true).filter(isWrite);
    const count = writes.filter(({ older, newer }) => older?.lease || newer?.lease).length;
    if (count === 0) return [];
    const change = ({ target }) => {
      this.withLeases = target.checked;
      updateConfirmation(this.question());
      $("with-leases").focus();
    };
    const box = el("input", { type: "checkbox", id: "with-leases", checked: this.withLeases, change });
    const label = el("label", { class: "switch" }, box, `Include ${formatCount(count, "key")} with a lease`);
    const restoresLease = this.withLeases && writes.some(({ older }) => older?.lease);
    return restoresLease ? [label, el("p", { class: "warn" }, LEASES)] : [label];
  }

  command(...flags) {
    if (this.withLeases) flags.unshift(`--regrant-leases=${REGRANT_SECONDS}`);
    return renderCommand(this.gateway, this.plan, flags);
  }

  /** Resolves to the reason why the revert is incomplete, if it is. */
  async apply(writes) {
    const { writer, title, plan } = this;
    const after = writes.reduce((low, { olderUntil }) => (olderUntil < low ? olderUntil : low), plan.now);
    // A label must not claim a later start than the undo has.
    if (!(this.id?.after <= after)) this.id = newUndoId(after, plan.now);
    writer.label = this.id.label;
    if (!this.needsBatches) {
      const changed = await writer.commit(writes);
      return changed && "Nothing was written, because a key in the plan has changed.";
    }
    const stop = new AbortController();
    const bar = el("progress", { max: writes.length, value: 0, "aria-labelledby": "confirm-says" });
    const describe = (done) => `Reverting: ${formatNumber(done)} of ${formatCount(writes.length, "key")}.`;
    confirm({ title, text: describe(0), details: [bar], dismissal: "Stop" }).then(() => stop.abort());
    addEventListener("beforeunload", warnBeforeLeaving);
    try {
      await writer.inBatches(writes, stop.signal, (done) => {
        bar.value = done;
        if (!stop.signal.aborted) setText($("confirm-says"), describe(done));
      });
    } finally {
      removeEventListener("beforeunload", warnBeforeLeaving);
      if (!stop.signal.aborted) cancelConfirmation();
    }
    return writer.written + writer.skipped.length < writes.length ? "The revert was stopped." : null;
  }

  result(steps, problem) {
    const { written, revisions, expiries } = this.writer;
    const [expiry] = [...expiries.values()].sort((a, b) => a - b);
    const skipped = [
      ...this.writer.skipped.map((step) => ({ ...step, action: "skip", reason: "changed concurrently" })),
      ...steps.filter((step) => !isWrite(step)),
    ];
    const how = revisions.length > 1 ? `in ${formatCount(revisions.length, "transaction")}, up to` : "at";
    const sentences = [
      written > 0 && `Reverted ${formatCount(written, "key")} ${how} revision ${revisions.at(-1)}.`,
      expiry && `Keys with a lease begin to expire at ${formatMoment(expiry)}, ${UNLESS_RENEWED}.`,
      problem && `${problem} A new plan shows what remains, and finishes the revert.`,
      skipped.length > 0 && `Skipped ${formatCount(skipped.length, "key")}:`,
    ];
    const text = sentences.filter(Boolean).join(" ");
    return { text, level: problem ? "bad" : "good", skipped, revisions, id: this.id };
  }
}
