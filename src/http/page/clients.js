// The Overview's tables of the heaviest clients and the hottest keys.

import { $, el, formatBytes, formatNumber, setChildren, setText } from "./dom.js";
import { errorText } from "./gateway.js";

const SHOWN_CLIENTS = 8;
const SHOWN_KEYS = 5;
const TIMEOUT_MS = 4000;

const COLUMNS = [
  ["requests", formatNumber],
  ["sent_bytes", formatBytes],
  ["received_bytes", formatBytes],
  ["memory_bytes", formatBytes],
  ["watches", formatNumber],
  ["waits", formatNumber],
  ["refusals", formatNumber],
];

const number = (format, value = 0) => el("td", { class: "number" }, format(Number(value)));

/** A stream that is still open has only bytes. */
const describe = ({ name, requests, bytes = 0 }) =>
  `${name} (${requests ? formatNumber(Number(requests)) : formatBytes(Number(bytes))})`;

/** The client's totals, and a row with its keys, methods and errors. */
function clientRows(client) {
  const name = client.user ?? client.common_name;
  const totals = el(
    "tr",
    {},
    el("th", { scope: "row" }, name && `${name} `, el("span", { class: name && "quiet" }, client.address)),
    ...COLUMNS.map(([field, format]) => number(format, client[field])),
  );
  const lists = [
    ["Keys", client.keys, "quiet"],
    ["Methods", client.methods, "quiet"],
    ["Errors", client.errors, "bad"],
  ]
    .filter(([, counts]) => counts)
    .map(([title, counts, style]) => el("p", { class: style }, `${title}: ${counts.map(describe).join(", ")}`));
  if (lists.length === 0) return [totals];
  return [totals, el("tr", { class: "calls" }, el("td", { colspan: 1 + COLUMNS.length }, ...lists))];
}

const keyRow = ({ name, requests, bytes }) =>
  el("tr", {}, el("th", { scope: "row" }, name), number(formatNumber, requests), number(formatBytes, bytes));

async function read(gateway) {
  if (!gateway.isRoot) return { note: "Only a user with the root role can see the clients and their keys." };
  const response = await gateway.call("/v3/diagnostics/clients", {}, AbortSignal.timeout(TIMEOUT_MS));
  const { clients, hot_keys: keys, missing_members: missing } = response;
  if (missing) return { clients, keys, note: `The clients of ${missing.join(", ")} are missing.` };
  return { clients, keys, note: clients ? "" : "No clients have been counted yet." };
}

export async function refreshClients(gateway) {
  const failed = (error) => ({ note: `Cannot list the clients: ${errorText(error)}` });
  const { user } = gateway;
  const { clients = [], keys = [], note } = await read(gateway).catch(failed);
  // The user has logged out meanwhile.
  if (user !== gateway.user) return;
  $("client-rows").parentNode.hidden = clients.length === 0;
  setChildren($("client-rows"), clients.slice(0, SHOWN_CLIENTS).flatMap(clientRows));
  setText($("clients-says"), note);
  $("hot-keys").hidden = keys.length === 0;
  setChildren($("hot-key-rows"), keys.slice(0, SHOWN_KEYS).map(keyRow));
}
