// Groups consecutive revisions, so that a script's 300 deletes are one row with one undo.
//
// The changes of one author with one label are a group. Without a label, the grouping is a guess:
// the revisions of a group have the same author and kind, and either the same top-level folder or the same
// name below it, as in tenant1/conf and tenant2/conf. A pause ends a group. Other authors' writes do not.
// The deletion of a Kubernetes namespace is always one group.
//
// An undo selects all of the author's changes under the group's prefix. So a group never grows in a way that
// would make it cover a change by that author which belongs to another row.

import { commonPrefix } from "./key-bytes.js";
import { parseUndoId } from "./undo-rule.js";

export const MAX_PAUSE_MS = 10_000;
/** A label may be used again, so a much longer pause also ends its group. */
const MAX_LABELED_PAUSE_MS = 600_000;
/** More deletes than a default transaction holds are a range delete, which must not join routine ones. */
const BULK_DELETES = 128;
/** With more groups of one author in progress, the least recently extended one ends. */
const MAX_OPEN_GROUPS = 32;

const causeOf = ({ stamp, deletes, isCompacted }) =>
  [stamp.cause, deletes > BULK_DELETES, isCompacted].join();
const spanOf = ({ firstKey, lastKey }) => `${firstKey}\0${lastKey}`;
const topFolder = ({ prefix }) => prefix.match(/^\/*[^/]*\//)?.[0] ?? "";
const nameBelow = (summary) => summary.firstKey.slice(topFolder(summary).length);
const writerOf = ({ author, label = "" }) => `${label}\n${author}`;
const isNear = (time, other) => Math.abs(time - other) <= MAX_PAUSE_MS;

export class Group {
  /** Starts a group with the summary of its newest revision. */
  constructor(newest) {
    const { firstKey, lastKey } = newest;
    Object.assign(this, { newest, firstKey, lastKey, revisions: 0, puts: 0, deletes: 0, keys: 0, peak: 0 });
    /** The time of the oldest change to each span of keys. */
    this.spans = new Map();
    /** The spans that have had no heartbeat. */
    this.quietSpans = new Set();
    /** A prefix of this length or less would cover a change that is not in the group. */
    this.barrier = -1;
    this.addOlder(newest);
  }

  addOlder(summary) {
    const { firstKey, lastKey, puts, deletes, time } = summary;
    this.oldest = summary;
    this.revisions += 1;
    this.puts += puts;
    this.deletes += deletes;
    this.peak = Math.max(this.peak, puts + deletes);
    if (firstKey < this.firstKey) this.firstKey = firstKey;
    if (lastKey > this.lastKey) this.lastKey = lastKey;
    const span = spanOf(summary);
    if (this.isHeartbeat(summary)) this.quietSpans.delete(span);
    else this.activeTime = time;
    if (!this.spans.has(span)) {
      // An estimate of the distinct keys.
      this.keys += puts + deletes;
      this.quietSpans.add(span);
    }
    this.spans.set(span, time);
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
    if (this.newest.label) return Math.abs(this.oldest.time - time) <= MAX_LABELED_PAUSE_MS;
    return isNear(this.oldest.time, time) && this.prefix.length > this.barrier;
  }

  isHeartbeat(summary) {
    return isNear(this.spans.get(spanOf(summary)), summary.time);
  }

  /** Whether an older revision, which the group reaches, can join it. */
  admits(summary) {
    // A heartbeat does not bridge the pause between two deployments. It only continues other heartbeats.
    const isContinuous =
      isNear(this.activeTime, summary.time) || (this.isHeartbeat(summary) && this.quietSpans.size === 0);
    const prefix = commonPrefix(this.prefix, commonPrefix(summary.firstKey, summary.lastKey));
    return isContinuous && prefix.length > this.barrier && causeOf(summary) === causeOf(this.newest);
  }

  resembles(summary) {
    const { newest, oldest } = this;
    const isRelated = topFolder(summary) === topFolder(oldest) || nameBelow(summary) === nameBelow(oldest);
    return isRelated && summary.puts > 0 === newest.puts > 0;
  }

  /** Records a change by the group's author that is not in the group. */
  exclude({ firstKey, lastKey }) {
    const key = this.firstKey;
    const shared = [firstKey, lastKey].map((other) => commonPrefix(key, other).length);
    this.barrier = firstKey <= key && key <= lastKey ? Infinity : Math.max(this.barrier, ...shared);
  }
}

/** Receives summaries newest first, and lists their groups in that order. */
export class Grouping {
  groups = [];
  /** For each author and label, the groups that can still grow, most recently extended first. */
  open = new Map();
  /** The group of each deleted Kubernetes namespace. */
  deletions = new Map();

  addOlder(summary) {
    if (summary.deletion) return this.addToDeletion(summary);
    const open = this.openGroups(summary).filter((group) => group.reaches(summary.time));
    if (summary.label) return this.addLabeled(summary, open[0]);
    const admitting = open.filter((group) => group.admits(summary));
    // A script that deletes and puts each key in turn alternates between the kinds.
    let group =
      admitting.find((one) => one.resembles(summary)) ??
      admitting.find((one) => spanOf(one.oldest) === spanOf(summary));
    if (group) group.addOlder(summary);
    else this.groups.push((group = new Group(summary)));
    const others = open.filter((other) => other !== group);
    // The group of all hidden authors has no undo.
    if (!summary.isHidden) for (const other of others) other.exclude(summary);
    // Without an author, only a single revision can be selected.
    if (summary.author || summary.isHidden)
      this.open.set(writerOf(summary), [group, ...others].slice(0, MAX_OPEN_GROUPS));
  }

  addToDeletion(summary) {
    const { deletion } = summary;
    const id = `${deletion.began} ${deletion.name}`;
    if (this.deletions.has(id)) this.deletions.get(id).addOlder(summary);
    else {
      this.groups.push(Object.assign(new Group(summary), { deletion }));
      this.deletions.set(id, this.groups.at(-1));
    }
    this.omit(summary);
  }

  addLabeled(summary, group) {
    if (group && group.newest.isCompacted === summary.isCompacted) group.addOlder(summary);
    else {
      this.groups.push(new Group(summary));
      this.open.set(writerOf(summary), this.groups.slice(-1));
    }
    // The undo of a row without a label selects all of its author's changes, except undos.
    if (!parseUndoId(summary.label)) this.omit(summary);
  }

  /** Receives a summary that the author's rows without a label must not cover. */
  omit(summary) {
    const { author } = summary;
    if (author) for (const group of this.openGroups({ author })) group.exclude(summary);
  }

  /** Whether a revision from this time could still join `group`. */
  canGrow(group, time) {
    return group.reaches(time) && this.openGroups(group.newest).includes(group);
  }

  openGroups(summary) {
    const { author, label, isHidden } = summary;
    return ((author || label || isHidden) && this.open.get(writerOf(summary))) || [];
  }
}
