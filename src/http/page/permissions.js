// The keys that the user may read, so that a limited user need not guess a prefix.

import { $, el, setChildren } from "./dom.js";
import { keyName, prefixEnd } from "./key-bytes.js";
import { href } from "./route.js";

/** Resolves to {isRoot, readable}. `readable` lists the permitted ranges as {key, end}, or is null for all keys. */
export async function readPermissions(gateway, name) {
  const { roles = [] } = await gateway.call("/v3/auth/user/get", { name });
  if (roles.includes("root")) return { isRoot: true, readable: null };
  const responses = await Promise.all(roles.map((role) => gateway.call("/v3/auth/role/get", { role })));
  const ranges = responses
    .flatMap(({ perm = [] }) => perm.filter(({ permType }) => permType !== "WRITE"))
    .map(({ key = "", range_end: end = "" }) => ({ key: atob(key), end: atob(end) }));
  if (ranges.some(({ key, end }) => key <= "\0" && end === "\0")) return { isRoot: false, readable: null };
  const unique = new Map(ranges.map((range) => [JSON.stringify(range), range]));
  return { isRoot: false, readable: [...unique.values()].sort((a, b) => (a.key < b.key ? -1 : 1)) };
}

/** Whether a range contains all keys that start with its first key. */
const coversPrefix = ({ key, end }) => end === "\0" || (end !== "" && end >= prefixEnd(key));

/** The prefixes that the user may list. */
export const readablePrefixes = ({ readable }) => readable?.filter(coversPrefix).map(({ key }) => key) ?? [""];

/** The prefix at which a view starts, preferably one that contains `key`. */
export function startPrefix(gateway, key = "") {
  const prefixes = readablePrefixes(gateway);
  return prefixes.find((prefix) => key.startsWith(prefix)) ?? prefixes[0];
}

/** Links to each range of a limited user. */
export function drawReadable({ readable }, view) {
  $("readable").hidden = readable === null || view === "raft";
  const link = (range) => {
    const { key, end } = range;
    const url = coversPrefix(range)
      ? href(view === "changes" ? view : "keys", { prefix: key })
      : href("keys", { key });
    const until = ["", prefixEnd(key)].includes(end) ? "" : end === "\0" ? " and later" : ` to ${keyName(end)}`;
    return el("a", { href: url }, keyName(key) + until);
  };
  const links = (readable ?? []).map(link);
  const label = links.length > 0 ? "You can read:" : "Your roles do not allow reading any key.";
  setChildren($("readable"), [el("span", {}, label), ...links]);
}
