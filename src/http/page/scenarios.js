// Three failures to try, and the way back to a healthy cluster: as buttons in `pontoon cluster`, and as
// commands in Docker Compose.

import { $, announce, el, setChildren, setText } from "./dom.js";
import { Model } from "./model.js";

const names = (members) => members.map((member) => member.name);

/** Expands to the network between the members, and to this member's container. */
const networkAndContainer = (member) =>
  `$(docker inspect -f '{{index .Config.Labels "com.docker.compose.project"}}_default {{.Id}}' ` +
  `$(docker compose ps -q ${member}))`;

/** `targets` selects the members that fail. The other functions get their names. */
const SCENARIOS = [
  {
    id: "kill",
    label: "Kill the leader",
    targets: (leader) => [leader],
    inject: (faults, [member]) => faults.request("kill", { member }),
    command: ([member]) => `docker compose kill ${member}`,
    says: ([member]) => `Killed ${member}. Its connections close, so the election starts at once.`,
  },
  {
    id: "isolate",
    label: "Isolate the leader",
    targets: (leader) => [leader],
    inject: (faults, [member]) => faults.isolate(member),
    command: ([member]) => `docker network disconnect ${networkAndContainer(member)}`,
    says: ([member]) => `Isolated ${member}. It keeps running, but only the majority can commit.`,
  },
  {
    id: "majority",
    label: "Lose the majority",
    // The page's member survives. The leader dies last, or the others would elect a new one in between.
    targets: (leader, voters) =>
      [...voters.filter((voter) => voter !== leader), leader]
        .filter((voter) => !voter.here)
        .slice(-Math.ceil(voters.length / 2)),
    inject: async (faults, members) => {
      for (const member of members) await faults.request("kill", { member });
    },
    command: (members) => `docker compose kill ${members.join(" ")}`,
    says: (members) => `Killed ${members.join(" and ")}. Without a majority, no write can commit.`,
  },
];

export class Scenarios {
  /** `prepare` is awaited before a fault is injected. */
  constructor(faults, prepare) {
    this.faults = faults;
    this.prepare = prepare;
    /** The description of the scenario that has not been healed yet. */
    this.says = "";
    /** Whether the members are those of docker-compose.yml. */
    this.isCompose = false;
    const button = (id, label, click) => el("button", { type: "button", id: `scenario-${id}`, click }, label);
    this.buttons = SCENARIOS.map((one) => button(one.id, one.label, () => this.play(one)));
    this.healButton = button("heal", "Heal all", () => faults.heal());
    $("scenario-buttons").append(...this.buttons, this.healButton);
  }

  draw(sample) {
    const { control, state } = this.faults;
    this.voters = sample.members.filter((member) => member.voter);
    this.leader = Model.leader(sample);
    const isCompose = !control && this.isCompose;
    const hasButtons = Boolean(state) && this.voters.length >= 3;
    $("scenarios").hidden = !(isCompose || hasButtons || this.faults.isLocked);
    $("scenario-locked").hidden = !this.faults.isLocked;
    $("scenario-controls").hidden = !hasButtons;
    $("scenario-compose").hidden = !isCompose;
    if (hasButtons) this.drawButtons();
    if (isCompose) this.drawCommands();
  }

  targets(scenario) {
    return names(scenario.targets(this.leader, this.voters));
  }

  isHealthy() {
    return this.leader !== undefined && this.voters.every((voter) => voter.alive && voter.figures.leader);
  }

  canPlay() {
    return !this.isStarting && this.isHealthy() && this.faults.repairs().length === 0;
  }

  drawButtons() {
    const hasFaults = this.faults.repairs().length > 0;
    if (!hasFaults && !this.isStarting) this.says = "";
    // A button that is `disabled` would lose the focus.
    for (const button of this.buttons) button.ariaDisabled = !this.canPlay();
    this.healButton.ariaDisabled = !hasFaults;
    this.healButton.classList.toggle("primary", hasFaults);
    const advice = hasFaults
      ? "Heal all faults before you try a scenario."
      : this.isHealthy()
        ? "Each scenario injects a real fault into the running processes."
        : "Waiting for all members to follow a leader…";
    setText($("scenario-says"), this.says || advice);
  }

  async play(scenario) {
    if (!this.canPlay()) return;
    const targets = this.targets(scenario);
    this.isStarting = true;
    await this.prepare();
    await scenario.inject(this.faults, targets);
    this.isStarting = false;
    this.says = scenario.says(targets);
    announce(this.says);
  }

  drawCommands() {
    const down = names(this.voters.filter((voter) => !voter.alive)).join(" ");
    const reconnect = (member) => `docker network connect --alias ${member} ${networkAndContainer(member)}`;
    const repairs = [
      ...(down ? [["Start again", `docker compose start ${down}`]] : []),
      ...names(this.voters.filter((voter) => voter.isPartitioned)).map((name) => [`Reconnect ${name}`, reconnect(name)]),
    ];
    const canPlay = repairs.length === 0 && this.leader;
    const commands = canPlay ? SCENARIOS.map((one) => [one.label, one.command(this.targets(one))]) : repairs;
    setChildren(
      $("scenario-commands"),
      commands.flatMap(([label, command]) => [el("dt", {}, label), el("dd", {}, el("code", {}, command))]),
    );
  }
}
