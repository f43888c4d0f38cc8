// A timeline: rows for the cluster's writes and for the canary's, then one for each member, coloured by term.
// Periods without a leader are shaded. Its window can be as short as some tens of milliseconds.

import { formatNumber, formatTime, hue, setText } from "./dom.js";

const ROW_HEIGHT = 30;
const LABEL_WIDTH = 74;
const AXIS_HEIGHT = 22;
const DAY = 86_400_000;
/** Steps of the axis, in milliseconds. */
const STEPS = [
  5,
  10,
  20,
  50,
  100,
  200,
  500,
  ...[1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 1800, 3600, 10_800, 43_200].map((s) => s * 1000),
];
/** From this scale on, each write is drawn as a bar from request to response. */
const DETAIL_PIXELS_PER_MS = 0.15;

export class Timeline {
  /** `hint` is the element that describes the events under the pointer. `seek` gets the time that was
   * clicked. */
  constructor(canvas, hint, seek) {
    this.canvas = canvas;
    this.hintBox = hint;
    this.window = 60_000;
    this.canvas.addEventListener("click", (event) => this.view && seek(this.timeAt(event)));
    this.canvas.addEventListener("pointermove", (event) => this.describe(event));
    this.canvas.addEventListener("pointerleave", () => setText(this.hintBox, this.hint));
    this.hint = this.hintBox.textContent;
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.redraw?.());
  }

  /** Shows another model, with a row for `canary` once it has written, and one for the write rate. */
  setModel(model, canary, hasRates = false) {
    Object.assign(this, { model, canary, hasRates });
  }

  /** Draws the window that ends at `end`; `mark` is the selected time, or null for now. */
  draw(end, members, mark) {
    this.redraw = () => this.draw(end, members, mark);
    this.canvas.hidden = false;
    const width = this.canvas.clientWidth;
    const hasCanary = this.canary?.writes.length > 0;
    const rowsAbove = Number(this.hasRates) + Number(hasCanary);
    const height = ROW_HEIGHT * (members.length + rowsAbove) + AXIS_HEIGHT;
    const scale = devicePixelRatio || 1;
    if (
      this.canvas.width !== Math.round(width * scale) ||
      this.canvas.height !== Math.round(height * scale)
    ) {
      this.canvas.width = Math.round(width * scale);
      this.canvas.height = Math.round(height * scale);
      this.canvas.style.height = `${height}px`;
    }
    const ctx = this.canvas.getContext("2d");
    ctx.setTransform(scale, 0, 0, scale, 0, 0);
    ctx.clearRect(0, 0, width, height);
    const begin = end - this.window;
    const x = (time) => LABEL_WIDTH + ((time - begin) / this.window) * (width - LABEL_WIDTH - 2);
    const view = { ctx, x, begin, end, width, height, colours: colours() };
    this.view = { ...view, members, rowsAbove };
    this.drawAxis(view);
    this.drawOutages(view, ROW_HEIGHT * rowsAbove);
    if (this.hasRates) this.drawRates(view);
    if (hasCanary) {
      ctx.save();
      ctx.translate(0, ROW_HEIGHT * (rowsAbove - 1));
      this.drawWrites(view);
      ctx.restore();
    }
    members.forEach((member, at) => this.drawMember(view, member, ROW_HEIGHT * (at + rowsAbove)));
    if (mark && mark >= begin) {
      ctx.fillStyle = view.colours.text;
      ctx.fillRect(x(mark) - 1, 0, 2, height - AXIS_HEIGHT);
    }
  }

  drawLabel({ ctx, colours }, text, y, bold) {
    ctx.font = `${bold ? "600 " : ""}13px system-ui, "DejaVu Sans", sans-serif`;
    ctx.fillStyle = colours.text;
    ctx.textAlign = "left";
    ctx.textBaseline = "middle";
    ctx.fillText(text, 2, y + ROW_HEIGHT / 2, LABEL_WIDTH - 6);
  }

  /** Shades a period, with a solid line below it, so that a short one is visible too. */
  shade({ ctx, x, begin, end }, { from, to }, colour, top, bottom) {
    if (to < begin || from > end) return;
    const left = x(Math.max(begin, from));
    const width = Math.max(3, x(Math.min(end, to)) - left);
    ctx.fillStyle = colour;
    ctx.globalAlpha = 0.14;
    ctx.fillRect(left, top, width, bottom - top);
    ctx.globalAlpha = 1;
    ctx.fillRect(left, bottom - 2, width, 2);
  }

  drawOutages(view, top) {
    for (const { at, elected } of this.model.outages()) {
      const period = { from: at, to: elected?.at ?? view.end };
      this.shade(view, period, view.colours.bad, top, view.height - AXIS_HEIGHT + 2);
    }
  }

  /** The writes of all clients, as bars that are scaled to the highest rate in the window. */
  drawRates(view) {
    const { ctx, x, begin, end, colours } = view;
    const rates = this.model.writeRates().filter(({ from, to }) => to > begin && from < end);
    const peak = Math.max(0, ...rates.map(({ rate }) => rate));
    this.drawLabel(view, "Writes", -6, false);
    ctx.font = '10px system-ui, "DejaVu Sans", sans-serif';
    ctx.fillStyle = colours.quiet;
    ctx.fillText(peak ? `peak ${formatNumber(Math.ceil(peak))}/s` : "none", 2, 23, LABEL_WIDTH - 6);
    for (const { from, to, rate } of rates) {
      const [left, right] = [Math.max(begin, from), Math.min(end, to)].map((time) => Math.round(x(time)));
      const height = Math.max(3, (rate / peak) * (ROW_HEIGHT - 6));
      ctx.fillRect(left, ROW_HEIGHT - 2 - height, Math.max(1, right - left), height);
    }
  }

  drawWrites(view) {
    const { ctx, x, begin, colours } = view;
    this.drawLabel(view, "Canary", 0, false);
    const { skew } = this.model;
    const isDetailed = x(begin + 1) - x(begin) >= DETAIL_PIXELS_PER_MS;
    // A write that started before the window may end in it.
    const writes = this.canary.since(begin - skew - 1000).filter((write) => write.at + skew <= view.end);
    // At a coarse scale many writes share a pixel, so the worst states are drawn last.
    for (const state of ["pending", "good", "slow", "failed"]) {
      ctx.fillStyle = colours[state];
      let drawnUpTo = LABEL_WIDTH;
      writes.forEach((write) => {
        if (write.state !== state) return;
        const [left, right] = [x(write.at + skew), x(Math.min(view.end, (write.done ?? Infinity) + skew))];
        if (isDetailed) return this.drawWrite(view, write, left, right, 4 + 8 * (write.lane % 3));
        // A slow write is drawn where it ended, or it would cover the pause that it waited for.
        const from = Math.max(
          LABEL_WIDTH,
          Math.floor(state === "slow" ? Math.max(left, x(write.done + skew - 100)) : left),
        );
        const to = Math.ceil(Math.max(right, x(Math.min(view.end, write.at + skew + write.interval))));
        if (to <= drawnUpTo) return;
        drawnUpTo = to;
        // Failed writes are drawn lower, so that they stand out without colour too.
        const top = state === "failed" ? ROW_HEIGHT - 13 : 6;
        ctx.fillRect(from, top, Math.max(state === "failed" ? 2 : 1, to - from), ROW_HEIGHT - 6 - top);
      });
    }
  }

  /** A line from request to response, ending in a dot if the write was acknowledged, or in a cross. */
  drawWrite({ ctx, end }, write, left, right, top) {
    if (right < LABEL_WIDTH) return;
    left = Math.max(LABEL_WIDTH, left);
    ctx.fillRect(left, top + 2, right - left, 2);
    if (!(write.done + this.model.skew <= end)) return;
    if (write.state === "failed") return ctx.fillText("✕", right - 5, top + 3.5);
    ctx.beginPath();
    ctx.arc(right, top + 3, 3, 0, 2 * Math.PI);
    ctx.fill();
  }

  drawMember(view, member, y) {
    const { ctx, x, begin, end, colours } = view;
    this.drawLabel(view, member.name || member.id, y, true);
    for (const segment of this.model.segments(member.id)) {
      if (segment.from > end) continue;
      const [left, right] = [Math.max(LABEL_WIDTH, x(segment.from)), Math.min(x(end), x(segment.to))];
      if (right <= left) continue;
      const isLeader = segment.alive && segment.role === "leader";
      const thick = !segment.alive
        ? 2
        : isLeader
          ? ROW_HEIGHT - 8
          : segment.role === "candidate"
            ? ROW_HEIGHT - 14
            : 8;
      const bar = [left, y + (ROW_HEIGHT - thick) / 2, right - left, thick];
      const isHollow = segment.alive && segment.isMinority;
      ctx.fillStyle = ctx.strokeStyle = segment.alive ? colours.term(segment.term) : colours.gone;
      if (isHollow) ctx.strokeRect(...bar);
      else ctx.fillRect(...bar);
      if (isLeader) {
        ctx.font = '600 12px system-ui, "DejaVu Sans", sans-serif';
        const texts = isHollow
          ? [`leader of term ${segment.term}, cannot commit`, "cannot commit"]
          : [`leader, term ${segment.term}`, `term ${segment.term}`];
        const text = texts.find((text) => ctx.measureText(text).width < right - left - 10) ?? "";
        if (!isHollow) ctx.fillStyle = colours.panel;
        ctx.fillText(text, left + 6, y + ROW_HEIGHT / 2 + 0.5);
      }
      if (!segment.alive && segment.from >= begin) {
        ctx.fillStyle = colours.bad;
        ctx.font = '600 13px system-ui, "DejaVu Sans", sans-serif';
        ctx.fillText("✕", left + 1, y + ROW_HEIGHT / 2 + 0.5);
      }
    }
  }

  drawAxis({ ctx, x, begin, end, height, width, colours }) {
    // The smallest step at which the labels do not overlap.
    const room = (86 * this.window) / Math.max(1, width - LABEL_WIDTH);
    const step = STEPS.find((step) => step >= room) ?? Math.ceil(room / DAY) * DAY;
    const label = (time) => formatTime(time).slice(0, step < 1000 ? 12 : 8);
    ctx.font = '11px system-ui, "DejaVu Sans", sans-serif';
    ctx.textAlign = "center";
    for (let time = Math.ceil(begin / step) * step; time < end; time += step) {
      ctx.fillStyle = colours.line;
      ctx.fillRect(x(time), 0, 1, height - AXIS_HEIGHT);
      ctx.fillStyle = colours.quiet;
      if (x(time) > LABEL_WIDTH + 24 && x(time) < width - 26)
        ctx.fillText(label(time), x(time), height - AXIS_HEIGHT / 2);
    }
    ctx.textAlign = "left";
  }

  /** The time under the pointer. */
  timeAt(event) {
    const { begin, width } = this.view;
    const part =
      (event.clientX - this.canvas.getBoundingClientRect().left - LABEL_WIDTH) / (width - LABEL_WIDTH - 2);
    return begin + Math.min(1, Math.max(0, part)) * this.window;
  }

  /** Describes the events under the pointer. */
  describe(event) {
    if (!this.view) return;
    const { x, members, rowsAbove } = this.view;
    const box = this.canvas.getBoundingClientRect();
    const member = members[Math.floor((event.clientY - box.top) / ROW_HEIGHT) - rowsAbove];
    if (!member) return setText(this.hintBox, this.hint);
    const distance = (record) => Math.abs(x(record.at) - (event.clientX - box.left));
    const near = this.model.records.filter((record) => record.member === member.id && distance(record) < 9);
    const nearest = near.sort((a, b) => distance(a) - distance(b)).slice(0, 2);
    setText(
      this.hintBox,
      nearest.length
        ? nearest.map((record) => `${formatTime(record.at)} ${member.name} ${record.says}`).join(" · ")
        : this.hint,
    );
  }
}

/** The current colours of the style sheet, light or dark. */
function colours() {
  const style = getComputedStyle(document.documentElement);
  const of = (name) => style.getPropertyValue(name).trim();
  const [s, l] = [of("--term-s"), of("--term-l")];
  return {
    text: of("--text"),
    quiet: of("--quiet"),
    line: of("--line"),
    panel: of("--panel"),
    gone: of("--gone"),
    bad: of("--bad"),
    good: of("--good"),
    slow: of("--warn"),
    failed: of("--bad"),
    pending: of("--line"),
    term: (term) => `hsl(${hue(term)} ${s} ${l})`,
  };
}
