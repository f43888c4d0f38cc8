// Helpers to create and update elements. Data from the cluster is only ever set as text, never as markup.

/** Escapes control and bidirectional formatting characters in untrusted text, such as names and keys. */
export const escapeControls = (text) =>
  String(text).replace(
    /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]/g,
    (char) => `\\u{${char.codePointAt(0).toString(16)}}`,
  );

/** An element by its id. */
export const $ = (id) => document.getElementById(id);

/** Creates an element. Attributes that are functions become listeners; children are elements or text. */
export function el(name, attributes = {}, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(key, value);
    else if (value !== undefined && value !== false) element.setAttribute(key, value === true ? "" : value);
  }
  const given = children.filter((child) => child !== undefined && child !== null && child !== false);
  element.append(...given.map((child) => (child instanceof Node ? child : escapeControls(child))));
  return element;
}

/** Creates an SVG element. */
export function svg(name, attributes = {}, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...children);
  return element;
}

/** Sets an element's text, only if it differs, which preserves the selection and does not restart a screen
 * reader. */
export function setText(element, text) {
  text = escapeControls(text);
  if (element.textContent !== text) element.textContent = text;
}

/** Reports an event to screen readers. */
export const announce = (text) => setText($("announce"), text);

/** Replaces an element's children, only if they differ, which preserves the focus and the selection. */
export function setChildren(parent, children) {
  const isSame = (child, at) => child.isEqualNode(parent.childNodes[at]);
  if (children.length === parent.childNodes.length && children.every(isSame)) return;
  parent.replaceChildren(...children);
}

/** Whether a key press is meant for the page, and not for a form field or the browser. */
export function isShortcut(event) {
  const fields = "input:not([type=checkbox]):not([type=range]), textarea, select, dialog";
  return !(event.target.closest(fields) || event.ctrlKey || event.metaKey || event.altKey);
}

/** Makes the children of `parent` match `items`. Elements are reused by key, so that focus is not lost. */
export function sync(parent, items, key, make, update) {
  const old = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  let at = null;
  for (const item of items) {
    const name = String(key(item));
    let child = old.get(name);
    old.delete(name);
    if (!child) {
      child = make(item);
      child.dataset.key = name;
    }
    update?.(child, item);
    const next = at ? at.nextSibling : parent.firstChild;
    if (next !== child) parent.insertBefore(child, next);
    at = child;
  }
  for (const child of old.values()) child.remove();
}

/** Hues that differ clearly from their neighbours, and from the green, amber and red of health. */
const HUES = [262, 215, 295, 192];

/** The hue of a term. */
export const hue = (term) => HUES[term % HUES.length];

/** Colours an element by a term. */
export const setTermColour = (element, term) => element.style.setProperty("--hue", hue(term));

/** A time of day, to milliseconds. */
export function formatTime(ms) {
  const date = new Date(ms);
  const pad = (n, width = 2) => String(n).padStart(width, "0");
  const clock = `${pad(date.getHours())}:${pad(date.getMinutes())}:${pad(date.getSeconds())}`;
  return `${clock}.${pad(date.getMilliseconds(), 3)}`;
}

/** The local time zone at a time, such as UTC or UTC+5:30. */
export function formatZone(ms) {
  const offset = -new Date(ms).getTimezoneOffset();
  const minutes = Math.abs(offset) % 60;
  const hours = `${offset < 0 ? "−" : "+"}${Math.floor(Math.abs(offset) / 60)}`;
  return offset === 0 ? "UTC" : `UTC${hours}${minutes ? `:${minutes}` : ""}`;
}

/** A local date and time, as the value of a datetime-local input. */
export const localIso = (ms) =>
  new Date(ms - new Date(ms).getTimezoneOffset() * 60_000).toISOString().slice(0, 19);

/** A time with its zone, and with its date unless that is today. */
export function formatMoment(ms) {
  const [day, time] = localIso(ms).split("T");
  return `${localIso(Date.now()).startsWith(day) ? "" : `${day} `}${time} ${formatZone(ms)}`;
}

/** A duration in a readable unit. */
export function formatDuration(ms) {
  if (ms < 1000) return `${Math.round(ms)} ms`;
  if (ms < 60_000) return `${(ms / 1000).toFixed(ms < 10_000 ? 2 : 1)} s`;
  return `${Math.floor(ms / 60_000)} min ${Math.round((ms % 60_000) / 1000)} s`;
}

/** A size in a readable unit. */
export function formatBytes(bytes) {
  const power = Math.min(4, Math.max(0, Math.floor(Math.log2(bytes || 1) / 10)));
  const size = bytes / 1024 ** power;
  return `${size.toFixed(power && size < 100 ? 1 : 0)} ${["bytes", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** A number with thousands separators. */
export const formatNumber = (n) => Math.round(n).toLocaleString("en").replaceAll(",", "\u202f");

/** A count such as "1 key" or "2 keys". */
export const formatCount = (n, noun) => `${formatNumber(n)} ${noun}${n === 1 ? "" : "s"}`;

/** Text as base64, which the JSON gateway uses for keys and values. */
export function encode(text) {
  return btoa(String.fromCharCode(...new TextEncoder().encode(text)));
}

/** The reverse of [encode]. If the bytes are not UTF-8, those outside ASCII are shown as \xff. */
export function decode(base64 = "") {
  const bytes = Uint8Array.from(atob(base64), (char) => char.charCodeAt(0));
  try {
    return new TextDecoder("utf-8", { fatal: true }).decode(bytes);
  } catch {
    return [...bytes]
      .map((byte) =>
        byte > 31 && byte < 127 ? String.fromCharCode(byte) : `\\x${byte.toString(16).padStart(2, "0")}`,
      )
      .join("");
  }
}
