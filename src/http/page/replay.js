// The model of a saved incident, a file written by `pontoon events --save`. The page shows it like the live
// one.
//
// The file holds journal records only, and no samples. The samples are reconstructed: each record that
// changes a member's state gives a new one, valid until the next. Log positions and client writes are not in
// the file.
//
// A member without records is not necessarily dead; it may be partitioned away. It counts as dead after its
// last record if it has restarted later, or if other members reported that it does not respond and none that
// it does. If a member died before its journal was collected, the file has only the reports of the others:
// that it was the leader, and when it was lost.

import { Model, lossTime } from "./model.js";

/** The largest file that is opened, here and by `pontoon events --from`. */
export const MAX_FILE_BYTES = 32 * 1024 * 1024;
/** The newest version of the file format that this page reads. */
const FORMAT = 1;
const MAX_MEMBERS = 64;
/** The run id of a member without records of its own. */
const UNKNOWN_RUN = "unknown";

/** The headers and records of a file; throws if it is not valid. */
function parse(text) {
  const [heads, records, known] = [[], [], new Set()];
  const lines = text.split("\n");
  lines.forEach((line, at) => {
    if (!line.trim()) return;
    let json;
    try {
      json = JSON.parse(line);
    } catch {
      // The file was truncated in its last line, as when saving was interrupted.
      if (at > 0 && at === lines.length - 1) return;
      throw new Error(`line ${at + 1} is not valid JSON: expected a file written by pontoon events --save`);
    }
    if (json?.format > FORMAT)
      throw new Error(
        `it has format ${json.format}, written by version ${json.version}: open it with that version`,
      );
    if (json?.format) return heads.push(json);
    if (
      typeof json?.member !== "string" ||
      typeof json.kind !== "string" ||
      typeof json.says !== "string" ||
      !Number.isFinite(json.at)
    ) {
      throw new Error(`line ${at + 1} is not an event: expected a file written by pontoon events --save`);
    }
    json.key = `${json.member} ${json.run} ${json.seq}`;
    if (!known.has(json.key)) records.push(json);
    known.add(json.key);
  });
  if (records.length === 0) throw new Error("it contains no events");
  return { heads, records: records.sort((a, b) => a.at - b.at || a.seq - b.seq) };
}

export class Replay extends Model {
  constructor(file, text) {
    super();
    const { heads, records } = parse(text);
    const head = heads.at(-1) ?? {};
    this.file = file;
    this.records = records;
    const failovers = head.leadership?.failovers;
    this.failovers = Array.isArray(failovers) ? failovers.filter((one) => Number.isFinite(one?.at)) : [];
    this.savedAt = Number.isFinite(head.saved_at) ? head.saved_at : null;
    this.end = Math.max(records.at(-1).at, this.savedAt ?? 0);
    this.collectMembers(heads, records);
    this.samples = new Reconstruction(this).samples();
  }

  /** Finds all members that appear in the file. */
  collectMembers(heads, records) {
    const named = heads.flatMap((one) => (Array.isArray(one.members) ? one.members : []));
    for (const { id, name } of named) this.names.set(String(id), String(name ?? ""));
    for (const { member, name } of records)
      if (name || !this.names.has(member)) this.names.set(member, String(name ?? ""));
    if (this.names.size > MAX_MEMBERS) throw new Error(`it names more than ${MAX_MEMBERS} members`);
    this.learners = new Set(named.filter((one) => one.voter === false).map((one) => one.id));
    const allMembers = [...this.names].map(([id, name]) => ({ id, name }));
    this.allMembers = allMembers.sort((a, b) =>
      (a.name || a.id).localeCompare(b.name || b.id, "en", { numeric: true }),
    );
  }

  /** The end of the incident serves as the current time. */
  now() {
    return this.end;
  }

  /** The time to show first: just after the last event. */
  initialTime() {
    return Math.min(this.end, this.records.at(-1).at + 1000);
  }

  sampleAt(time) {
    const sample = super.sampleAt(time);
    const members = sample.members.map((member) => ({
      ...member,
      age_ms: member.gone === null ? 0 : Math.max(0, time - member.gone),
    }));
    return { now: time, members };
  }
}

/** Reconstructs the samples, by going through the records in order. */
class Reconstruction {
  constructor(replay) {
    this.replay = replay;
    this.states = new Map();
    /** The members named by the last membership record; null before the first. */
    this.members = null;
    this.learners = replay.learners;
    this.runs = runs(replay.records, replay.allMembers);
    for (const run of this.runs.filter((one) => one.run === UNKNOWN_RUN)) this.startRun(run);
  }

  startRun(run) {
    const state = { run, gone: null, leader: null, links: {}, problems: [], ...run.initial };
    this.states.set(run.member, state);
    return state;
  }

  samples() {
    const { records, end } = this.replay;
    const gone = this.runs
      .filter((run) => run.gone !== null)
      .map((run) => ({ kind: "gone", at: run.gone, run }));
    // A death sorts after a record of the same time, which may be that member's last.
    const steps = [...records, ...gone].sort(
      (a, b) => a.at - b.at || (a.kind === "gone") - (b.kind === "gone"),
    );
    const samples = [];
    steps.forEach((step, at) => {
      const changes = this.apply(step);
      this.dirty ||= changes;
      if (!this.dirty || steps[at + 1]?.at === step.at) return;
      samples.push(this.sample(step.at));
      this.dirty = false;
    });
    // The last state holds until the end.
    return [...samples, this.sample(Math.max(end, samples.at(-1).now + 1))];
  }

  /** Applies a step; returns whether it changes the sample. */
  apply(step) {
    if (step.kind === "gone") {
      const state = this.states.get(step.run.member);
      if (state?.run !== step.run) return false;
      state.gone = step.at;
      return true;
    }
    const run = this.runs.find((one) => one.member === step.member && one.run === step.run);
    const before = this.states.get(step.member);
    const begins = before?.run !== run;
    return this.change(begins ? this.startRun(run) : before, step) || begins;
  }

  change(state, step) {
    switch (step.kind) {
      case "role":
        [state.role, state.term] = [step.to, step.term];
        return true;
      case "term":
        state.term = step.to;
        return true;
      case "leader-elected":
      case "leader-back":
        [state.leader, state.term] = [step.leader, Math.max(state.term, step.term)];
        this.setLeader(step);
        return true;
      case "leader-lost":
        state.leader = null;
        return true;
      case "link-up":
      case "link-down":
        state.links = { ...state.links, [step.peer]: { up: step.kind === "link-up" } };
        return true;
      case "problem":
      case "problem-cleared": {
        const others = state.problems.filter(
          (one) => one.member !== step.subject || one.problem !== step.problem,
        );
        state.problems =
          step.kind === "problem"
            ? [...others, { member: step.subject, problem: step.problem, says: step.says }]
            : others;
        return true;
      }
      case "membership":
        this.learners = new Set(step.learners);
        this.members = new Set([...step.voters, ...step.learners]);
        return true;
      default:
        return false;
    }
  }

  /** Marks a member as the leader because others reported it: its own record may be missing. */
  setLeader({ leader, term }) {
    const state = this.states.get(leader);
    if (state && state.gone === null && state.term < term)
      Object.assign(state, { role: "leader", term, leader });
  }

  sample(now) {
    const isMember = ({ id }) => !this.members || this.members.has(id) || this.states.get(id)?.gone === null;
    const members = this.replay.allMembers.filter(isMember).map(({ id, name }) => {
      const state = this.states.get(id);
      const alive = state !== undefined && state.gone === null;
      const figures = state
        ? {
            role: state.role,
            term: state.term,
            leader: state.leader,
            links: state.links,
            problems: state.problems,
          }
        : null;
      return {
        id,
        name,
        alive,
        figures,
        gone: state?.gone ?? null,
        age_ms: 0,
        rate: 0,
        voter: !this.learners.has(id),
        urls: [],
        here: false,
      };
    });
    return { now, members };
  }
}

/** The runs of all members, from start to stop of the process: {member, run, first, last, gone, initial}. */
function runs(records, allMembers) {
  const all = new Map();
  for (const record of records) {
    const key = `${record.member} ${record.run}`;
    const run = all.get(key) ?? { member: record.member, run: record.run, first: record.at, own: [] };
    run.own.push(record);
    all.set(key, run);
  }
  const withRecords = new Set(records.map((record) => record.member));
  const silent = allMembers.filter(({ id }) => !withRecords.has(id));
  const list = [
    ...all.values(),
    ...silent.map(({ id }) => ({ member: id, run: UNKNOWN_RUN, first: records[0].at, own: [] })),
  ];
  for (const run of list) {
    run.last = run.own.at(-1)?.at ?? run.first;
    const next = list.find((other) => other.member === run.member && other.first > run.last);
    run.gone = endOf(run, next, records);
    run.initial = initialState(run.own);
    delete run.own;
  }
  return list;
}

/** When a run ended; null if nothing in the file shows that it did. */
function endOf(run, next, records) {
  if (run.own.some((record) => record.kind === "stopping" || record.kind === "failed")) return run.last;
  const until = next?.first ?? Infinity;
  const later = records.filter(
    (record) => record.member !== run.member && record.at >= run.last && record.at <= until,
  );
  const lastLinkUp = later.findLastIndex((record) => record.kind === "link-up" && record.peer === run.member);
  const silent = later.slice(lastLinkUp + 1);
  const down = silent.find((record) => record.kind === "link-down" && record.peer === run.member);
  // If it was the leader, its followers recorded most precisely when it last responded.
  const missed = silent.find((record) => record.kind === "leader-lost" && record.leader === run.member);
  if (!next && !down && missed?.why !== "crashed") return null;
  const times = [down?.at, missed && lossTime(missed)].filter((at) => at !== undefined && at >= run.last);
  return times.length > 0 ? Math.min(...times) : run.last;
}

/** A member's role and term before its first record, which may not be the first of its journal. */
function initialState(own) {
  const role = own.find((record) => record.kind === "role");
  const term = own.find((record) => ["term", "role", "leader-elected", "leader-back"].includes(record.kind));
  const isLearner = own.find((record) => record.kind === "membership")?.learners.includes(own[0]?.member);
  return {
    role: role?.from ?? (isLearner ? "learner" : "follower"),
    term: (term?.kind === "term" ? term.from : term?.term) ?? 0,
  };
}
