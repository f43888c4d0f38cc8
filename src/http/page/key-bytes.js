// Keys and values are bytes. The key browser holds them as "binary strings", with one character for each
// byte, as atob returns them. They sort as the server sorts them, and are converted to text only for display,
// so a key or value that is not UTF-8 is written back unchanged.

import { escapeControls } from "./dom.js";

const utf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export const toArray = (bytes) => Uint8Array.from(bytes, (char) => char.charCodeAt(0));

export const fromArray = (array) => Array.from(array, (byte) => String.fromCharCode(byte)).join("");

/** The UTF-8 bytes of a text. */
export const fromText = (text) => fromArray(new TextEncoder().encode(text));

/** The text of a value, or null if it is binary: invalid UTF-8, or with unusual control characters. */
export function toText(bytes) {
  if (/[\x00-\x08\x0e-\x1f]/.test(bytes)) return null;
  try {
    return utf8.decode(toArray(bytes));
  } catch {
    return null;
  }
}

const hex = (char) => char.charCodeAt(0).toString(16).padStart(2, "0");

/** A key on one line. Bytes that are not printable are shown as \xff. */
export function keyName(key) {
  const escape = (char) => `\\x${hex(char)}`;
  return escapeControls(toText(key.replace(/[\x00-\x1f]/g, escape)) ?? key.replace(/[^ -~]/g, escape));
}

/** Bytes in the format of `hexdump -C`. */
export function hexDump(bytes) {
  const line = (row, at) =>
    `${(at * 16).toString(16).padStart(4, "0")}  ${[...row].map(hex).join(" ").padEnd(47)}  ` +
    row.replace(/[^ -~]/g, ".");
  return (bytes.match(/[^]{1,16}/g) ?? []).map(line).join("\n");
}

/** The first key after all keys with this prefix. A zero byte means that there is no end. */
export function prefixEnd(prefix) {
  const kept = prefix.replace(/\xff+$/, "");
  return kept === "" ? "\0" : kept.slice(0, -1) + String.fromCharCode(kept.charCodeAt(kept.length - 1) + 1);
}

/** The gateway's range for the keys with this prefix, starting at `from`. */
export const prefixRange = (prefix, from = prefix) => ({
  key: btoa(from || "\0"),
  range_end: btoa(prefixEnd(prefix)),
});

/** The gateway's range from one key up to and including another. */
export const spanRange = (first, last) => ({ key: btoa(first), range_end: btoa(`${last}\0`) });

export function commonPrefix(one, other) {
  let length = 0;
  while (length < one.length && one[length] === other[length]) length += 1;
  return one.slice(0, length);
}
