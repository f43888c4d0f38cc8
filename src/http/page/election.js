// The steps of an election, from the members' journals: the loss of the leader, the pre-votes, the votes and
// the first commit. Every step has a record, so a journal that was lost in a restart leaves steps out.

import { formatDuration, formatNumber } from "./dom.js";

const REFUSALS = {
  "has-leader": "it still has a leader",
  "later-term": "it is in a later term",
  "longer-log": "its own log is more up to date",
  voted: "it has already voted in this term",
};

/** The elections, oldest first, in the form of `Model.outages`. The first one of a cluster has
 * no old leader, and the last one may have no winner. */
export function elections(model) {
  const outages = model.outages().filter((outage) => outage.elected?.term !== outage.term);
  const elected = model.records.find((record) => record.kind === "leader-elected");
  const campaign = model.records.find(({ kind, term }) => kind === "campaign" && term === elected?.term);
  const isFirst = campaign?.at <= elected?.at && !(outages[0]?.term < elected.term);
  const first = isFirst ? [{ term: elected.term - 1, at: campaign.at, elected }] : [];
  return [...first, ...outages];
}

/** Returns [{at, says, states, messages}]. `states` maps member ids to {alive, role, term} after the step,
 * and `messages` are {from, to, kind}. The step before the loss has no time. */
export function electionSteps(model, election, members) {
  const states = new Map(
    members.map(({ id }) => [id, model.segments(id).findLast((segment) => segment.from < election.at)]),
  );
  const steps = [...lossSteps(model, election), ...voteSteps(model, election), ...winSteps(model, election)];
  return steps.map(({ changes = {}, messages = [], ...step }) => {
    for (const [id, change] of Object.entries(changes))
      states.set(id, { role: "follower", term: election.term, ...states.get(id), alive: true, ...change });
    return { ...step, messages, states: new Map(states) };
  });
}

function lossSteps(model, { leader, term, at, noticed_at: noticedAt, cause }) {
  if (!leader) return [];
  const name = model.name(leader);
  const { alive = false } = model.segments(leader).findLast((segment) => segment.from <= noticedAt) ?? {};
  const steps = [
    { says: `${name} is the leader in term ${term}.`, changes: { [leader]: { role: "leader", term } } },
    { at, says: `${name} ${cause}.`, changes: { [leader]: { alive } } },
  ];
  const loss = model.records.find(
    (record) =>
      record.kind === "leader-lost" &&
      record.term === term &&
      record.at >= noticedAt &&
      record.member !== leader &&
      ["crashed", "silent"].includes(record.why),
  );
  if (!loss) return steps;
  const detected =
    loss.why === "crashed"
      ? `detects that its connections to ${name} have closed`
      : `has waited ${formatDuration(loss.silent_ms)} for a heartbeat from ${name}, and gives up`;
  const messages = [{ from: leader, to: loss.member, kind: "none" }];
  return [...steps, { at: loss.at, says: `${model.name(loss.member)} ${detected}.`, messages }];
}

function voteSteps(model, { term, at, elected }) {
  const isLater = (record) => record.at > elected?.at || record.term > elected?.term;
  const records = model.records.filter((record) => record.term > term && record.at >= at && !isLater(record));
  // Both sides record a vote. The candidate's records are in order, as they come from one clock.
  const candidates = records.filter(({ kind }) => kind === "campaign" || kind === "vote");
  const hasJournal = (id) => candidates.some(({ member }) => member === id);
  return records.flatMap((record) => {
    const { kind, member, candidate } = record;
    if (kind === "campaign") return campaignStep(model, record, records);
    if (kind === "vote") return responseStep(model, { ...record, candidate: member });
    if (kind !== "asked" || hasJournal(candidate)) return [];
    return responseStep(model, { ...record, voter: member, answer: record.granted ? "granted" : "refused" });
  });
}

function campaignStep(model, { at, member, term, pre }, records) {
  const voters = records
    .filter((record) => record.term === term && record.pre === pre)
    .filter((record) => (record.kind === "vote" ? record.member : record.candidate) === member)
    .map((record) => record.voter ?? record.member);
  const action = pre
    ? `starts a pre-vote, to check whether it could win term ${term}`
    : `starts term ${term}, votes for itself and requests votes`;
  return {
    at,
    says: `${model.name(member)} ${action}.`,
    changes: { [member]: pre ? {} : { role: "candidate", term } },
    messages: [...new Set(voters)].map((to) => ({ from: member, to, kind: "request" })),
  };
}

function responseStep(model, { at, voter, candidate, term, pre, answer, refusal }) {
  const [from, to, vote] = [model.name(voter), model.name(candidate), pre ? "pre-vote" : "vote"];
  if (answer === "none") {
    const messages = [{ from: candidate, to: voter, kind: answer }];
    return { at, says: `${from} does not respond to the ${vote} request of ${to}.`, messages };
  }
  const isGranted = answer === "granted";
  const reason = REFUSALS[refusal] ? `, because ${REFUSALS[refusal]}` : "";
  return {
    at,
    says: `${from} ${isGranted ? "grants" : "refuses"} ${to} its ${vote}${reason}.`,
    changes: { [voter]: isGranted && !pre ? { role: "follower", term } : {} },
    messages: [{ from: voter, to: candidate, kind: answer }],
  };
}

function winSteps(model, { elected }) {
  if (!elected) return [];
  const { leader, term, at } = elected;
  const name = model.name(leader);
  const says = `${name} has a majority and becomes the leader in term ${term}.`;
  const win = { at, says, changes: { [leader]: { role: "leader", term } } };
  const commit = model.records.find((record) => record.kind === "first-commit" && record.term === term);
  if (!commit) return [win];
  const committed = `${name} commits the log up to entry ${formatNumber(commit.index)}`;
  return [win, { at: commit.at, says: `${committed}, so writes can complete.` }];
}
