// Fault injection, for clusters started by `pontoon cluster`. The member reports the address of its control
// API; the token comes with the URL of this page.

import { $, el, setText, sync } from "./dom.js";
import { currentRoute, remember } from "./route.js";

/** The faults of a member that have modes: the control API's name, a label, and the modes, healthy first. */
const DEVICES = [
  [
    "firewall",
    "Firewall",
    [
      ["open", "open"],
      ["inbound", "block inbound"],
      ["outbound", "block outbound"],
    ],
  ],
  [
    "disk",
    "Disk",
    [
      ["ok", "healthy"],
      ["slow", "slow"],
      ["hung", "hung"],
    ],
  ],
];

export class Faults {
  constructor(announce) {
    this.announce = announce;
    this.state = null;
    const { token } = currentRoute().params;
    if (token) {
      sessionStorage.setItem("pontoon-token", token);
      // The token must not stay in the address bar or in the history.
      remember("raft");
    }
    this.token = sessionStorage.getItem("pontoon-token");
  }

  /** Uses the control API at `control`; without one, or without the token, no faults can be injected. */
  connect(control) {
    if (!control || this.control === control) return;
    this.control = control;
    clearInterval(this.timer);
    if (!this.token) return;
    this.refresh();
    this.timer = setInterval(() => this.refresh(), 500);
  }

  async refresh() {
    try {
      const response = await fetch(`${this.control}/state`, {
        headers: { authorization: `Bearer ${this.token}` },
        signal: AbortSignal.timeout(2000),
      });
      this.state = response.ok ? await response.json() : null;
    } catch {
      this.state = null;
    }
    this.draw();
  }

  async request(act, fields) {
    try {
      const response = await fetch(`${this.control}/do`, {
        method: "POST",
        headers: { authorization: `Bearer ${this.token}`, "content-type": "application/json" },
        body: JSON.stringify({ act, ...fields }),
      });
      const text = await response.text();
      this.announce(response.ok ? text : `refused: ${text}`);
    } catch (error) {
      this.announce(`pontoon cluster is not responding: ${error.message}`);
    }
    this.refresh();
  }

  /** Shows the actions that are possible on a member in its current state. */
  buttons(box, member) {
    const process = this.state?.members.find((one) => one.name === member.name);
    const isLeader = member.alive && member.figures.role === "leader";
    const acts = !process
      ? []
      : process.state === "running"
        ? [
            ["kill", "Kill -9", "harm"],
            ["pause", "Pause"],
            ["stop", "Stop"],
            ...(isLeader || !member.voter ? [] : [["lead", "Make leader"]]),
          ]
        : process.state === "paused"
          ? [
              ["resume", "Resume"],
              ["kill", "Kill -9", "harm"],
            ]
          : [
              ["start", "Start"],
              ["wipe", "Wipe disk", "harm"],
            ];
    sync(
      box,
      acts,
      ([act]) => act,
      ([act, name, kind]) =>
        el(
          "button",
          {
            type: "button",
            class: kind,
            "data-act": act,
            "aria-label": `${name}: ${member.name}`,
            click: () => this.request(act, { member: member.name }),
          },
          name,
        ),
    );
  }

  /** Shows a selector for a member's firewall and one for its disk. */
  devices(box, member) {
    const process = this.state?.members.find((one) => one.name === member.name);
    sync(
      box,
      process ? DEVICES : [],
      ([act]) => act,
      ([act, label, modes]) => {
        const change = (event) => this.request(act, { member: member.name, mode: event.target.value });
        const options = modes.map(([value, name]) => el("option", { value }, name));
        return el(
          "label",
          {},
          `${label} `,
          el("select", { "data-act": act, "aria-label": `${label} of ${member.name}`, change }, ...options),
        );
      },
      (label, [act, , [[healthy]]]) => {
        const select = label.querySelector("select");
        // Set only on a change, so that an open dropdown is not disturbed.
        if (select.dataset.mode !== process[act]) select.value = select.dataset.mode = process[act];
        label.classList.toggle("injected", process[act] !== healthy);
      },
    );
  }

  /** Handles a key pressed on a member's card; returns whether it is a shortcut. */
  onKey(card, key) {
    const acts =
      { k: ["kill"], p: ["pause", "resume"], s: ["stop", "start"], w: ["wipe"], l: ["lead"] }[key] ?? [];
    const button = acts.map((act) => card.querySelector(`button[data-act=${act}]`)).find((button) => button);
    button?.click();
    return button !== undefined && button !== null;
  }

  /** Draws the links, each with its state in both directions. */
  draw() {
    const links = this.state?.links ?? [];
    $("links").hidden = links.length === 0;
    $("fault-keys").hidden = links.length === 0;
    const pairs = links.filter((link) => link.from < link.to);
    const reverse = (pair) => links.find((link) => link.from === pair.to && link.to === pair.from);
    sync(
      $("links-table"),
      pairs,
      (pair) => `${pair.from} ${pair.to}`,
      (pair) => {
        const select = el("select", {
          "aria-label": `Link between ${pair.from} and ${pair.to}`,
          change: (event) => this.link(pair, event.target.value),
        });
        for (const [value, name] of [
          ["up", "up"],
          ["slow", "slow, 150 ms each way"],
          ["cut", "partitioned both ways"],
          ["forward", `blocked ${pair.from} → ${pair.to}`],
          ["backward", `blocked ${pair.to} → ${pair.from}`],
        ]) {
          select.append(el("option", { value }, name));
        }
        return el("div", { class: "linkrow" }, el("span", {}, `${pair.from} – ${pair.to}`), select);
      },
      (row, pair) => {
        const [forward, backward] = [pair.mode, reverse(pair)?.mode ?? "up"];
        const value =
          forward === backward
            ? forward
            : forward === "cut"
              ? "forward"
              : backward === "cut"
                ? "backward"
                : "up";
        const select = row.querySelector("select");
        if (document.activeElement !== select) select.value = value;
        const isCut = forward === "cut" || backward === "cut";
        row.className = `linkrow ${isCut ? "cut" : forward === "slow" ? "slow" : ""}`;
      },
    );
  }

  link(pair, value) {
    const set = (from, to, mode) => this.request("link", { from, to, mode, ms: 150 });
    const [forward, backward] = {
      up: ["up", "up"],
      slow: ["slow", "slow"],
      cut: ["cut", "cut"],
      forward: ["cut", "up"],
      backward: ["up", "cut"],
    }[value];
    set(pair.from, pair.to, forward);
    set(pair.to, pair.from, backward);
    setText($("announce"), `link between ${pair.from} and ${pair.to}: ${value}`);
  }
}
