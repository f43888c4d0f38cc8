// The commands that undo a change, ready to paste into a shell.

import { el, setText } from "./dom.js";
import { fromText } from "./key-bytes.js";

/** Keys are untrusted, so everything but plain characters is quoted or escaped. */
function shellQuote(bytes) {
  if (/^\w[\w/.:@-]*$|^\/[\w/.:@-]*$/.test(bytes)) return bytes;
  if (/^[ -~]*$/.test(bytes) && !/['\\]/.test(bytes)) return `'${bytes}'`;
  // A command substitution drops trailing newlines.
  if (bytes.endsWith("\n")) return `${shellQuote(bytes.slice(0, -1))}'\n'`;
  // Not every shell has $'…'.
  const escape = (char) => `\\${char.charCodeAt(0).toString(8).padStart(3, "0")}`;
  return `"$(printf '${bytes.replace(/[^\w/.]/g, escape)}')"`;
}

const connectionOptions = ({ feed, user }) => [
  `--endpoints=${shellQuote(feed.base)}`,
  ...(user ? [`--user=${shellQuote(fromText(user))}`] : []),
];

function revertCommand(gateway, { writers, prefix, target, keepAfter }, flags) {
  const option = (name) => (value) => `--${name}=${shellQuote(fromText(value))}`;
  const options = [
    `--prefix --rev ${target} --keep-after ${keepAfter}`,
    ...writers.authors.map(option("author")),
    ...writers.labels.map(option("label")),
    ...(writers.revisions ? [`--revisions=${writers.revisions.text}`] : []),
    ...flags,
    ...connectionOptions(gateway),
    `--cluster-id=${gateway.feed.cluster}`,
  ];
  const words = prefix.startsWith("-")
    ? [...options, "--", shellQuote(prefix)]
    : [shellQuote(prefix), ...options];
  return `pontoon revert ${words.join(" ")}`;
}

const note = (text) => el("p", { class: "quiet" }, text);

export function renderCommand(gateway, plan, flags) {
  // A shell would cut the prefix off at that byte, and so select more keys.
  if (plan.prefix.includes("\0"))
    return [note("A command cannot name this prefix, as it has a zero byte. Restore a shorter prefix.")];
  return render(revertCommand(gateway, plan, flags));
}

export function renderNamespaceCommand(gateway, name, revision) {
  if (!/^[a-z0-9][a-z0-9-]*$/.test(name)) return [note("This is not the name of a namespace.")];
  return render(
    `pontoon restore-namespace ${name} --rev ${revision} ${connectionOptions(gateway).join(" ")}`,
  );
}

/** The elements that show a command, with a button that copies it. */
function render(command) {
  const words = command.split(/(?<= )/);
  const code = el("code", {}, ...words.map((word) => el("span", {}, word)));
  const copy = ({ target }) => {
    getSelection().selectAllChildren(code);
    // navigator.clipboard is unavailable over plain HTTP.
    setText(target, document.execCommand("copy") ? "Copied" : "Press Ctrl+C");
  };
  const box = el(
    "div",
    { class: "command" },
    code,
    el("button", { type: "button", class: "primary", click: copy }, "Copy"),
  );
  return location.protocol === "https:" ? [box, note("Add your TLS options, such as --cacert.")] : [box];
}
