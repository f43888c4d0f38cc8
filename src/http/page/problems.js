// The health problems that members report about each other.

/** A short label for each kind of problem. */
const LABELS = {
  "inbound-blocked": "inbound blocked",
  "outbound-blocked": "outbound blocked",
  partitioned: "partitioned",
  "packet-loss": "packet loss",
  "slow-log": "slow disk",
  "slow-apply": "slow apply",
  "cannot-commit": "cannot commit",
};

export const problemLabel = (problem) => LABELS[problem.problem] ?? problem.problem;

/** The problems in a sample. Every member reports on the whole cluster, so duplicates are removed. The reports of a
 * member that reaches no majority are only consequences of that. */
export function reportedProblems(sample) {
  const reports = sample.members
    .filter((member) => member.alive && member.minoritySince === undefined)
    .flatMap((member) => member.figures.problems ?? []);
  return [...new Map(reports.map((problem) => [`${problem.member} ${problem.problem}`, problem])).values()];
}
