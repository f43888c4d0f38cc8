// Selects changes by their writer, as the options of `pontoon revert` do. `writers` is {authors, labels,
// revisions}, and a change must match each of those that is not empty.

import { parseUndoId } from "./undo-rule.js";

/** The most specific name of an author: a user, a client, or USER@CLIENT. */
export const authorOf = ({ user, client } = {}) => [user, client].filter(Boolean).join("@");

const isBy = ({ user, client } = {}, name) =>
  [user, client, user && `${user}@`, client && `@${client}`, authorOf({ user, client })].includes(name);

/** The names in a filter, which are separated by commas. A backslash escapes a comma. */
export const parseNames = (text) =>
  text
    .split(/(?<!\\),/)
    .map((name) => name.trim().replaceAll("\\,", ","))
    .filter(Boolean);

export const writersOf = ({ author, label }) => ({
  authors: author ? [author] : [],
  labels: label ? [label] : [],
});

export const isEveryone = ({ authors, labels, revisions }) => !authors.length && !labels.length && !revisions;

const hasOnlyAuthors = ({ authors, labels, revisions }) =>
  authors.length > 0 && !labels.length && !revisions;

export const matches = ({ authors, labels, revisions }, { stamp, revision }) =>
  (!authors.length || authors.some((name) => isBy(stamp, name))) &&
  (!labels.length || labels.includes(stamp?.label)) &&
  (!revisions || revisions.has(BigInt(revision)));

/** Like `matches`, but an author alone does not select an undo: its operator may have the same address. */
export const selects = (writers, change) =>
  matches(writers, change) && !(hasOnlyAuthors(writers) && parseUndoId(change.stamp?.label));

/** Such as "deploy@10.0.0.7 with the label v2". */
export function describeWriter({ stamp = {}, isHidden }) {
  const unnamed = stamp.cause === "LEASE_EXPIRED" ? "a lease expiry" : "an unknown author";
  const author = isHidden ? "another user" : authorOf(stamp) || unnamed;
  return stamp.label ? `${author} with the label ${stamp.label}` : author;
}

/** Such as "5,7-9". */
export function formatRevisions(revisions) {
  const ranges = [];
  for (const revision of [...revisions].sort((a, b) => Number(a - b))) {
    if (ranges.at(-1)?.[1] === revision - 1n) ranges.at(-1)[1] = revision;
    else ranges.push([revision, revision]);
  }
  return ranges.map(([first, last]) => (first === last ? first : `${first}-${last}`)).join();
}

/** The inverse of `formatRevisions`, as an object with `has`. */
export function parseRevisions(text) {
  if (!/^\d+(-\d+)?(,\d+(-\d+)?)*$/.test(text)) throw new Error("the URL has an invalid list of revisions");
  const ranges = text.split(",").map((range) => range.split("-").map(BigInt));
  return {
    text,
    has: (revision) => ranges.some(([first, last = first]) => first <= revision && revision <= last),
  };
}

/** Throws if a name is ambiguous, or matches none of the selected changes, whose `stamps` are given. */
export async function checkNames(gateway, { authors, labels }, stamps) {
  for (const label of labels)
    if (!stamps.some((stamp) => stamp.label === label)) throw new Error(`No change has the label ${label}.`);
  for (const name of authors) {
    const own = stamps.filter((stamp) => isBy(stamp, name));
    if (own.length === 0) throw new Error(`No change by ${name} was found.`);
    const others = own.filter(({ user }) => user !== name);
    if (others.length === 0) continue;
    const isAddress = /^[\d.]+$|^[\da-f.]*:[\da-f.:]*$/.test(name);
    const exists = () => gateway.call("/v3/auth/user/get", { name }).then(Boolean, () => false);
    if (others.length < own.length || (!isAddress && others.some(({ user }) => user) && (await exists())))
      throw new Error(
        `${name} is a user, and also matches the changes by ${authorOf(others[0])}. ` +
          `Filter by ${name}@ for the user, or by @${others[0].client} for the client.`,
      );
  }
}
