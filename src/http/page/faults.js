// Fault injection, for clusters started by `pontoon cluster`. The member reports the address of its control
// API; the token comes with the URL of this page.

import { $, el, setText, sync } from "./dom.js";
import { remember } from "./route.js";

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
    /** Whether there is a control API that the page cannot use: the token is missing, or is an old one. */
    this.isLocked = false;
    this.token = sessionStorage.getItem("pontoon-token");
  }

  /** Takes the token from the URL. */
  setToken(token) {
    this.token = token;
    sessionStorage.setItem("pontoon-token", token);
    // The token must not stay in the address bar or in the history.
    remember("raft");
  }

  /** Uses the control API at `control`; without one, or without the token, no faults can be injected. */
  connect(control) {
    if (!control || this.control === control) return;
    this.control = control;
    this.refresh();
    this.timer ??= setInterval(() => this.refresh(), 500);
  }

  async refresh() {
    if (!this.token) {
      this.isLocked = true;
      return;
    }
    try {
      const response = await fetch(`${this.control}/state`, {
        headers: { authorization: `Bearer ${this.token}` },
        signal: AbortSignal.timeout(2000),
      });
      this.state = response.ok ? await response.json() : null;
    } catch (error) {
      // A slow response changes nothing. The browser reports a refused token as a network error.
      if (error.name === "TimeoutError") return;
      this.state = null;
    }
    this.isLocked = this.state === null;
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
    await this.refresh();
  }

  /** Cuts all links of a member. */
  isolate(name) {
    const links = this.state.links.filter(({ from, to }) => from === name || to === name);
    return Promise.all(links.map(({ from, to }) => this.request("link", { from, to, mode: "cut" })));
  }

  /** The requests that would end all faults, as [act, fields]. */
  repairs() {
    const { members = [], links = [] } = this.state ?? {};
    const repairs = links
      .filter((link) => link.mode !== "up")
      .map(({ from, to }) => ["link", { from, to, mode: "up" }]);
    for (const process of members) {
      const member = process.name;
      for (const [act, , [[mode]]] of DEVICES)
        if (process[act] !== mode) repairs.push([act, { member, mode }]);
      if (process.state !== "running")
        repairs.push([process.state === "paused" ? "resume" : "start", { member }]);
    }
    return repairs;
  }

  heal() {
    for (const [act, fields] of this.repairs()) this.request(act, fields);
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
