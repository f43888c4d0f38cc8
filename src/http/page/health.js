// Presents the member's verdict on the cluster. The rules are in `status/health` of the proto crate.

import { formatCount } from "./dom.js";
import { lastContact } from "./members.js";

const ALIAS = /archive-[0-9a-f]{8}/g;

/** Archive locations by alias. With authentication, samples have only the aliases. */
let locations = {};

/** Looks up any new aliases in a sample. After a failure, they stay as they are. */
export async function resolveArchives(gateway, sample) {
  if (archives(sample).every(({ found }) => !found.match(ALIAS))) return;
  locations = (await gateway.call("/v3/diagnostics/archives", {}).catch(() => ({}))).locations ?? locations;
}

/** Finding the prefix scans the whole index. */
const PREFIX_INTERVAL_MS = 60_000;

/** The prefix that takes the space, or that is growing: {isGrowth, user, at, description}. */
let largest = null;

const isGrowth = (finding) => finding.data_after_revision > 0;

/** Looks up the prefix for the finding that requests it. The samples have no keys, as anyone can read them. */
export async function resolveLargestPrefix(gateway, sample) {
  const finding = sample.findings.find(({ data_after_revision: revision }) => revision !== undefined);
  const { user, isRoot } = gateway;
  if (!finding || !(user || isRoot)) return (largest = null);
  const isCurrent = largest?.isGrowth === isGrowth(finding) && largest.user === user;
  if (isCurrent && Date.now() - largest.at < PREFIX_INTERVAL_MS) return;
  const lookup = { ...(isCurrent && largest), isGrowth: isGrowth(finding), user, at: Date.now() };
  largest = lookup;
  const request = { after_revision: finding.data_after_revision };
  lookup.description = (await gateway.call("/v3/diagnostics/largest-prefix", request).catch(() => ({}))).description;
}

/** The finding on space, unless it is among the problems. */
export const spaceOutlook = (sample) =>
  findings(sample).find(({ check, verdict }) => check === "space" && verdict === "ok");

/** The finding of each archive location. */
export const archives = (sample) => findings(sample).filter(({ check }) => check === "archive");

function findings(sample) {
  return sample.findings.map((finding) => {
    let found = finding.found.replace(ALIAS, (alias) => locations[alias] ?? alias);
    const member = sample.members.find(({ id }) => id === finding.member);
    if (finding.check === "reach" && member) {
      const detail = member.alive ? "to its peers, but it is running" : `(${lastContact(member)})`;
      found = found.replace("responding", `responding ${detail}`);
    }
    const hasPrefix = finding.data_after_revision !== undefined && largest?.isGrowth === isGrowth(finding);
    if (hasPrefix && largest.description) found += `; ${largest.description}`;
    return { ...finding, found };
  });
}

/** The verdict of a sample, as {level, label, summary, problems, notices}. Failures come before warnings. */
export function verdict(sample) {
  const withVerdict = (wanted) => findings(sample).filter(({ verdict }) => verdict === wanted);
  const failures = withVerdict("fail");
  const problems = [...failures, ...withVerdict("warn")];
  const level = failures.length > 0 ? "bad" : problems.length > 0 ? "warn" : "good";
  if (sample.spare === null) {
    const name = sample.members.find((member) => member.here)?.name ?? "This member";
    const summary = `${name} cannot serve writes or linearizable reads, nor can any member that it reaches.`;
    return { level: "bad", label: "Unavailable", summary, problems };
  }
  const label = sample.alarms?.length ? "Alarm active" : level === "good" ? "Healthy" : "Degraded";
  const summary = sample.spare
    ? `The cluster can tolerate ${formatCount(sample.spare, "failure")}.`
    : "The cluster loses quorum if a voter fails now.";
  return { level, label, summary, problems, notices: sample.notices };
}

/** The verdict while the page has no current sample. */
export const DISCONNECTED = {
  level: "bad",
  label: "Disconnected",
  summary: "The figures below are out of date.",
  problems: [{ found: "no member responds to this page", next: "check your network, and run pontoon doctor" }],
};

/** The verdict while other tabs hold the streams (tabs.js). */
export const PAUSED = { level: "warn", label: "Paused", summary: DISCONNECTED.summary, problems: [] };
