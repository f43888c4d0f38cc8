// The steps of an election, from the members' journals: the loss of the leader, the pre-votes, the votes and
// the first commit. Every step has a record, so a journal that was lost in a restart leaves steps out.

import { formatDuration, formatNumber } from "./dom.js";

const REFUSALS = {
  "has-leader": "its own election timeout has not expired",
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
  const parts = [lossSteps, voteSteps, winSteps, oldLeaderSteps];
  const steps = parts.flatMap((part) => part(model, election, members));
  return steps.map(({ changes = {}, messages = [], ...step }) => {
    for (const [id, change] of Object.entries(changes))
      states.set(id, { role: "follower", term: election.term, ...states.get(id), alive: true, ...change });
    return { ...step, messages, states: new Map(states) };
  });
}

function lossSteps(model, election) {
  const { leader, term, at, noticed_at: noticedAt } = election;
  if (!leader) return [];
  const name = model.name(leader);
  const { alive = false, isMinority } = model.segments(leader).findLast((segment) => segment.from <= noticedAt) ?? {};
  const steps = [
    { says: `${name} was the leader in term ${term}.`, changes: { [leader]: { role: "leader", term } } },
    { at, says: `${name} ${model.cause(election)}.`, changes: { [leader]: { alive, isMinority } } },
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

function voteSteps(model, { leader, term, at, elected }, members) {
  const isLater = (record) => record.at > elected?.at || record.term > elected?.term;
  const records = model.records.filter((record) => record.term > term && record.at >= at && !isLater(record));
  // Both sides record a vote. The candidate's records are in order, as they come from one clock.
  const candidates = records.filter(({ kind }) => kind === "campaign" || kind === "vote");
  const hasJournal = (id) => candidates.some(({ member }) => member === id);
  // Requests are repeated, so only the last response of each voter matters.
  const isRepeated = (record) =>
    records.some(
      (other) =>
        other.seq > record.seq &&
        ["kind", "member", "voter", "candidate", "term", "pre"].every((field) => other[field] === record[field]),
    );
  return records.flatMap((record) => {
    const { kind, member, candidate, voter, answer, pre } = record;
    if (kind === "campaign")
      return [...(pre ? [] : rankStep(model, record, records, members)), campaignStep(model, record, records)];
    if (isRepeated(record) || (voter === leader && answer === "none")) return [];
    if (kind === "vote") return responseStep(model, { ...record, candidate: member });
    if (kind !== "asked" || hasJournal(candidate)) return [];
    return responseStep(model, { ...record, voter: member, answer: record.granted ? "granted" : "refused" });
  });
}

/** Why this candidate campaigns, if others have started a pre-vote too. A pre-vote is refused for a shorter log. */
function rankStep(model, { at, member, term }, records, members) {
  const preVotes = records.filter((record) => record.pre && record.term === term && record.at <= at);
  const rivals = members.filter(
    ({ id }) => id !== member && preVotes.some((record) => record.kind === "campaign" && record.member === id),
  );
  if (rivals.length === 0) return [];
  const priority = (one) => one?.figures?.leader_priority ?? 0;
  const own = priority(members.find(({ id }) => id === member));
  const advantage = (rival) => {
    const votes = preVotes.filter((record) => record.member === rival.id && record.voter === member);
    if (votes.some(({ refusal }) => refusal === "longer-log")) return "its log is more up to date";
    if (!votes.some(({ answer }) => answer === "granted")) return "it had a majority first";
    if (own > priority(rival)) return "the logs are equal, and it has the higher priority";
    if (BigInt(`0x${member}`) > BigInt(`0x${rival.id}`)) return "the logs are equal, and it has the higher ID";
    return "it had a majority first";
  };
  const reasons = [...new Set(rivals.map(advantage))].join("; ");
  return [{ at, says: `${model.name(member)} goes first, so that the votes are not split: ${reasons}.` }];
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

/** What a partitioned leader does while the others continue, and when the partition heals. */
function oldLeaderSteps(model, election) {
  if (!election.leader || !model.wasPartitioned(election)) return [];
  const { leader, term, elected } = election;
  const name = model.name(leader);
  const own = model.records.filter((record) => record.member === leader && record.at >= election.at);
  const refusal = own.find((record) => record.why === "no-majority" && record.term === term);
  const follower = own.find((record) => record.kind === "role" && record.to === "follower");
  const commit = model.records.find((record) => record.kind === "first-commit" && record.term === elected.term);
  const statuses = model.samples.map(({ members }) => members.find(({ id }) => id === leader)?.figures);
  const caughtUp = statuses.find((status) => status?.now >= follower?.at && status.applied >= commit?.index);
  return [
    refusal && { at: refusal.at, says: `${name} cannot commit without a majority, and refuses writes.` },
    follower && {
      at: follower.at,
      says: `${name} receives term ${follower.term} after the partition heals, and steps down.`,
      changes: { [leader]: { role: "follower", term: follower.term, isMinority: false } },
    },
    caughtUp && {
      at: caughtUp.now,
      says: `${name} replaces its uncommitted entries, and catches up to entry ${formatNumber(caughtUp.applied)}.`,
    },
  ].filter(Boolean);
}
