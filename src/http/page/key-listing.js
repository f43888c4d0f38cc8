// Pages of the key tree, read without values. The store is flat, so a folder is a prefix that ends in a
// slash.
//
// A page is {entries, next, count, revision}. `next` is the key at which the next page starts, or null, and
// `count` is the number of keys from the page's start to the end of the prefix.

import { keyName, prefixEnd, prefixRange } from "./key-bytes.js";

const KEYS_PER_READ = 200;
const KEYS_PER_SEARCH = 5000;
/** A page ends early if it takes longer than this for each entry that was requested. */
const LIST_MS_PER_ENTRY = 10;
const SEARCH_MS_PER_ENTRY = 50;

/** Reads from `page.next` on, at the page's revision. */
async function readKeys(gateway, prefix, page, limit) {
  const request = { ...prefixRange(prefix, page.next), limit, revision: page.revision, keys_only: true };
  const { kvs = [], count = 0, more, header } = await gateway.call("/v3/kv/range", request);
  page.count ??= Number(count);
  page.revision ??= header.revision;
  return { keys: kvs.map((kv) => atob(kv.key)), count: Number(count), more };
}

/** Lists a folder. When a read ends inside a subfolder, the next read starts after that subfolder, so its
 * keys are never downloaded. Their number is the difference between the counts before and after it. */
export async function listFolder(gateway, { prefix, from, size }) {
  const page = { entries: [], next: from };
  const deadline = performance.now() + LIST_MS_PER_ENTRY * size;
  for (;;) {
    const isLate = performance.now() > deadline;
    const { keys, count, more } = await readKeys(gateway, prefix, page, KEYS_PER_READ);
    for (const [at, key] of keys.entries()) {
      if (key < page.next) continue;
      const remaining = count - at;
      if (page.entries.length > 0) page.entries.at(-1).count -= remaining;
      if (page.entries.length === size || (isLate && more)) return page;
      const slash = key.indexOf("/", prefix.length);
      const path = slash < 0 ? key : key.slice(0, slash + 1);
      page.entries.push({ kind: slash < 0 ? "key" : "folder", path, count: remaining });
      page.next = slash < 0 ? `${key}\0` : prefixEnd(path);
    }
    if (!more) return { ...page, next: null };
  }
}

/** Lists the keys whose names contain `query`, ignoring case, for as long as `isWanted()`. */
export async function searchKeys(gateway, { prefix, from, size }, query, isWanted) {
  const page = { entries: [], next: from };
  const deadline = performance.now() + SEARCH_MS_PER_ENTRY * size;
  const wanted = keyName(query).toLowerCase();
  do {
    const { keys, more } = await readKeys(gateway, prefix, page, KEYS_PER_SEARCH);
    for (const key of keys) {
      if (page.entries.length === size) return page;
      if (keyName(key).toLowerCase().includes(wanted)) page.entries.push({ kind: "key", path: key });
      page.next = `${key}\0`;
    }
    if (!more) page.next = null;
  } while (page.next !== null && performance.now() < deadline && isWanted());
  return page;
}
