// The Overview's table of the heaviest clients.

import { $, el, formatBytes, formatNumber, setChildren, setText } from "./dom.js";
import { errorText } from "./feed.js";

const SHOWN_CLIENTS = 8;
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

function row(client) {
  const name = client.user ?? client.common_name;
  return el(
    "tr",
    {},
    el("th", { scope: "row" }, name && `${name} `, el("span", { class: name && "quiet" }, client.address)),
    ...COLUMNS.map(([field, format]) => el("td", { class: "number" }, format(Number(client[field] ?? 0)))),
  );
}

async function read(gateway) {
  if (!gateway.isRoot) return { note: "Only a user with the root role can see the clients." };
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  const { clients, missing_members: missing } = await gateway.call("/v3/diagnostics/clients", {}, signal);
  if (missing) return { clients, note: `The clients of ${missing.join(", ")} are missing.` };
  return { clients, note: clients ? "" : "No clients have been counted yet." };
}

export async function refreshClients(gateway) {
  const { clients = [], note } = await read(gateway).catch((error) => ({
    note: `Cannot list the clients: ${errorText(error)}`,
  }));
  $("client-rows").parentNode.hidden = clients.length === 0;
  setChildren($("client-rows"), clients.slice(0, SHOWN_CLIENTS).map(row));
  setText($("clients-says"), note);
}
