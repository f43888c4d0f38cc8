// Groups consecutive revisions, so that a script's 300 deletes are one row with one undo.
//
// The revisions of a group have the same author, kind and top-level folder.
// Other authors' writes do not end a group. A pause does, and so does another kind of change by the same
// author under the group's prefix, which an undo of the group would otherwise include.

import { commonPrefix } from "./key-bytes.js";

export const MAX_PAUSE_MS = 10_000;
/** More deletes than a default transaction holds are a range delete, which must not join routine ones. */
const BULK_DELETES = 128;

const kindOf = ({ stamp, puts, deletes, isCompacted }) =>
  [stamp.cause, puts > 0, deletes > BULK_DELETES, isCompacted].join();

const topFolder = (prefix) => prefix.match(/^\/*[^/]*\//)?.[0] ?? "";

export class Group {
  /** Starts a group with the summary of its newest revision. */
  constructor(newest) {
    const { firstKey, lastKey } = newest;
    Object.assign(this, { newest, firstKey, lastKey, revisions: 0, puts: 0, deletes: 0, keys: 0, peak: 0 });
    this.spans = new Set();
    this.addOlder(newest);
  }

  addOlder(summary) {
    const { firstKey, lastKey, puts, deletes } = summary;
    this.oldest = summary;
    this.revisions += 1;
    this.puts += puts;
    this.deletes += deletes;
    this.peak = Math.max(this.peak, puts + deletes);
    if (firstKey < this.firstKey) this.firstKey = firstKey;
    if (lastKey > this.lastKey) this.lastKey = lastKey;
    // An estimate of the distinct keys, in which a heartbeat counts once.
    const span = `${firstKey}\0${lastKey}`;
    if (!this.spans.has(span)) this.keys += puts + deletes;
    this.spans.add(span);
  }

  /** The longest prefix of all keys. */
  get prefix() {
    return commonPrefix(this.firstKey, this.lastKey);
  }

  get folder() {
    return this.prefix.slice(0, this.prefix.lastIndexOf("/") + 1);
  }

  /** Whether a revision from this time is close enough to join the group. */
  reaches(time) {
    return Math.abs(this.oldest.time - time) <= MAX_PAUSE_MS;
  }
}

/** Receives summaries newest first, and lists their groups in that order. */
export class Grouping {
  groups = [];
  /** The groups that can still grow: by author and top-level folder, and then by kind. */
  lanes = new Map();

  addOlder(summary) {
    const lane = this.laneOf(summary);
    const kind = kindOf(summary);
    for (const [otherKind, { prefix }] of lane) {
      const overlaps = summary.lastKey >= prefix && summary.firstKey.slice(0, prefix.length) <= prefix;
      if (otherKind !== kind && overlaps) lane.delete(otherKind);
    }
    if (lane.get(kind)?.reaches(summary.time)) return lane.get(kind).addOlder(summary);
    const group = new Group(summary);
    this.groups.push(group);
    lane.set(kind, group);
  }

  /** Whether a revision from this time could still join `group`. */
  canGrow(group, time) {
    return group.reaches(time) && [...this.laneOf(group.newest).values()].includes(group);
  }

  laneOf({ author, prefix }) {
    // Without an author, only a single revision can be selected.
    if (!author) return new Map();
    const name = JSON.stringify([author, topFolder(prefix)]);
    if (!this.lanes.has(name)) this.lanes.set(name, new Map());
    return this.lanes.get(name);
  }
}
