// Lists the steps of an election, and replays them on the ring in slow motion.

import { $, announce, el, formatNumber, formatTime, setText, sync } from "./dom.js";
import { electionSteps, elections } from "./election.js";
import { drawStep } from "./ring.js";

/** Long enough to read a sentence. */
const STEP_MS = 2000;

export class ElectionPlayer {
  /** `redraw` draws the view, which calls `draw`. */
  constructor(redraw) {
    this.redraw = redraw;
    /** The term before the selected election, or null to follow the last one. */
    this.term = null;
    /** The index of the step that the ring shows, or null if it shows the cluster. */
    this.at = null;
    this.timer = null;
    this.steps = [];
    $("play").addEventListener("click", () => this.toggle());
    $("play-end").addEventListener("click", () => {
      this.close();
      $("play").focus();
    });
    $("election").addEventListener("change", (event) => {
      this.term = Number(event.target.value);
      this.play(0);
    });
  }

  /** Returns whether it has drawn the ring. */
  draw(model, members) {
    const all = elections(model);
    if (!all.some(({ term }) => term === this.term)) this.reset();
    this.election = all.find(({ term }) => term === this.term) ?? all.at(-1);
    this.steps = this.election ? electionSteps(model, this.election, members) : [];
    $("player").hidden = !this.election;
    this.drawControls(model, all);
    this.drawList();
    const step = this.steps[this.at];
    $("ring").classList.toggle("past", step !== undefined);
    if (step) drawStep(members, step);
    return step !== undefined;
  }

  drawControls(model, all) {
    sync(
      $("election"),
      all.toReversed(),
      ({ term }) => term,
      ({ term }) => el("option", { value: term }),
      (option, election) => {
        const { at, elected } = election;
        const result = elected ? `Term ${elected.term}: ${model.name(elected.leader)}` : "No winner";
        setText(option, `${result}, ${formatTime(at).slice(0, 8)}`);
      },
    );
    // Set only on a change, so that an open dropdown is not disturbed.
    if ($("election").value !== String(this.election?.term)) $("election").value = this.election?.term;
    setText($("play"), this.timer ? "Pause" : this.canContinue() ? "Continue" : "Replay slowly");
    $("play-end").hidden = this.at === null;
  }

  drawList() {
    sync(
      $("steps"),
      this.steps.keys(),
      (at) => at,
      (at) => {
        const parts = [el("span", { class: "t" }), " ", el("span")];
        return el("li", {}, el("button", { type: "button", click: () => this.show(at) }, ...parts));
      },
      ({ firstChild: button }, at) => {
        const step = this.steps[at];
        const offset = Math.max(0, step.at - this.election.at);
        setText(button.firstChild, step.at ? `+${formatNumber(offset)} ms` : "before");
        setText(button.lastChild, step.says);
        button.title = step.at ? formatTime(step.at) : "";
        button.ariaCurrent = at === this.at ? "step" : null;
      },
    );
  }

  canContinue() {
    return this.at !== null && this.at < this.steps.length - 1;
  }

  /** Starts, pauses or continues the replay. */
  toggle() {
    if (this.timer) this.show(this.at);
    else if (this.election) this.play(this.canContinue() ? this.at + 1 : 0);
  }

  play(at) {
    this.show(at);
    if (this.canContinue()) this.timer = setTimeout(() => this.play(at + 1), STEP_MS);
    this.redraw();
  }

  /** Stops at a step. */
  show(at) {
    const term = this.term ?? this.election.term;
    this.reset();
    Object.assign(this, { term, at });
    this.redraw();
    const item = $("steps").children[at];
    if (item) announce(item.textContent);
  }

  /** Gives the ring back to the cluster. */
  close() {
    this.reset();
    this.redraw();
  }

  reset() {
    clearTimeout(this.timer);
    Object.assign(this, { term: null, at: null, timer: null });
  }
}
