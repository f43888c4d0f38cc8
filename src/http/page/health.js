// Decides whether the cluster is healthy and, if it is not, what to do next.

import { formatCount, formatMoment } from "./dom.js";
import { lastContact } from "./members.js";
import { Model } from "./model.js";
import { reportedProblems } from "./problems.js";

/** How far an archive may be behind, in addition to two of its intervals. `doctor` has the same limit. */
const MAX_ARCHIVE_LAG_MS = 30_000;

/** `next` is the advice, and `command` a command that helps with it. */
const finding = (level, text, next, command) => ({ level, text, next, command });

/** Archive locations by alias. With authentication, samples have only the aliases. */
let locations = {};

/** Looks up any new aliases in a sample. After a failure, they stay as they are. */
export async function resolveArchives(gateway, sample) {
  if (archives(sample).every(({ location }) => Object.values(locations).includes(location))) return;
  locations = (await gateway.call("/v3/diagnostics/archives", {}).catch(() => ({}))).locations ?? locations;
}

/** The newest report for each archive location, with its `problem` if it has one. */
export function archives(sample) {
  const statuses = sample.members.filter((member) => member.alive).map((member) => member.figures);
  const reports = statuses.flatMap(({ archives = [], now }) =>
    archives.map((archive) => ({
      ...archive,
      location: locations[archive.location] ?? archive.location,
      problem: archiveProblem(archive, now),
    })),
  );
  const oldestFirst = reports.filter((report) => report.location).sort((a, b) => b.age_ms - a.age_ms);
  return [...new Map(oldestFirst.map((report) => [report.location, report])).values()];
}

function archiveProblem(report, now) {
  const { complete_ms: complete, interval_ms: interval, gaps, damaged_files: damaged } = report;
  if (report.refused) return "belongs to another cluster";
  if (report.revision === 0) return "has no working archiver";
  if (complete === 0) return "cannot restore the newest revision";
  if (now - complete > 2 * interval + MAX_ARCHIVE_LAG_MS) return `ends at ${formatMoment(complete)}`;
  if (gaps + damaged > 0)
    return `has ${formatCount(gaps, "gap")} and ${formatCount(damaged, "damaged file")}`;
  return report.shared ? "also holds another cluster" : null;
}

function* findings(sample) {
  if (sample.spare === null) {
    yield finding("bad", "A majority of the voters is unreachable", "Restart them, or repair the network.");
  } else if (!Model.leader(sample)) {
    yield finding("bad", "There is no leader", "If this persists, check the elections:", "pontoon events");
  }
  for (const alarm of sample.alarms ?? [])
    yield finding("bad", alarm, "For the steps that clear the alarm, run", "pontoon doctor");
  for (const member of sample.members) {
    const name = member.name || member.id;
    if (!member.alive) {
      const next = "Check its process, its log and the network, and restart it if it has stopped.";
      yield finding("warn", `${name} is not responding (${lastContact(member)})`, next);
    } else if (member.figures.unavailable) {
      yield finding(
        "warn",
        `${name} cannot serve requests: ${member.figures.unavailable}`,
        "To find the cause, run",
        "pontoon doctor",
      );
    }
  }
  for (const { problem, says } of reportedProblems(sample)) {
    const suspects = problem.startsWith("slow-") ? "disk and CPU" : "network and firewall";
    yield finding("warn", says, `Check the member's ${suspects}, and run`, "pontoon doctor");
  }
  for (const warning of sample.warnings ?? [])
    yield finding("warn", warning, "For the fix, run", "pontoon doctor");
  for (const { location, problem } of archives(sample).filter((archive) => archive.problem)) {
    yield finding(
      "warn",
      `The archive ${location} ${problem}`,
      "Check the archiver's log, and run",
      "pontoon archive status LOCATION",
    );
  }
}

/** The verdict on a sample, as {level, label, summary, findings}. */
export function assess(sample) {
  const found = [...findings(sample)];
  const voters = sample.members.filter((member) => member.voter);
  const reachable = `Reachable voters: ${voters.filter((voter) => voter.alive).length} of ${voters.length}.`;
  const verdict = (level, label, effect) => ({
    level,
    label,
    summary: `${reachable} ${effect}`,
    findings: found,
  });
  if (sample.spare === null || !Model.leader(sample))
    return verdict("bad", "Unavailable", "Writes and linearizable reads fail.");
  const tolerance = sample.spare
    ? `The cluster can tolerate ${formatCount(sample.spare, "failure")}.`
    : "The cluster loses quorum if a voter fails now.";
  if (found.some(({ level }) => level === "bad")) return verdict("bad", "Alarm active", tolerance);
  return found.length > 0 ? verdict("warn", "Degraded", tolerance) : verdict("good", "Healthy", tolerance);
}

/** The verdict while the page has no current sample. */
export const DISCONNECTED = {
  level: "bad",
  label: "Disconnected",
  summary: "The figures below are out of date.",
  findings: [
    finding("bad", "No member responds to this page", "Check your network, and run", "pontoon doctor"),
  ],
};

/** The verdict while other tabs hold the streams (tabs.js). */
export const PAUSED = { level: "warn", label: "Paused", summary: DISCONNECTED.summary, findings: [] };
