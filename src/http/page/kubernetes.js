// Names the objects of a Kubernetes API server, and finds deleted namespaces, like crates/cli/src/kubernetes.

import { keyName, prefixRange } from "./key-bytes.js";
import { decompress, isCompressed } from "./kubernetes-compression.js";

export const REGISTRY = "/registry/";
const NAMESPACES = `${REGISTRY}namespaces/`;
const UNREADABLE = { title: "Kubernetes object, encrypted, damaged or in an unknown format", isUnreadable: true };

/** The length-delimited fields of a protobuf message, by number. Throws if it is malformed. */
function fields(message) {
  const found = {};
  let at = 0;
  const varint = () => {
    let [value, byte] = [0, 128];
    for (let factor = 1; byte >= 128; factor *= 128)
      value += ((byte = message.charCodeAt(at++)) % 128) * factor;
    return value;
  };
  while (at < message.length) {
    const [tag, length] = [varint(), varint()];
    if (tag % 8 === 2) found[tag >> 3] = message.slice(at, (at += length));
    else if (tag % 8 !== 0) break;
  }
  if (at !== message.length) throw new Error("malformed protobuf");
  return found;
}

function parse(value) {
  if (!value.startsWith("k8s\0")) return JSON.parse(value);
  const { 1: type, 2: body } = fields(value.slice(4));
  const { 1: name, 3: namespace, 5: uid, 9: deletion } = fields(fields(body)[1]);
  const { 1: apiVersion, 2: kind } = fields(type);
  return { apiVersion, kind, metadata: { name, namespace, uid, deletionTimestamp: deletion !== undefined } };
}

/** The object in a value, or null if it is not an API server's. Every value under /registry/ is. */
export function readObject(value, key) {
  if (value === null || value === undefined) return null;
  if (/^k8s:enc:[^:]*:v\d:/.test(value)) return UNREADABLE;
  const isApiServers = key.startsWith(REGISTRY) || value.startsWith("k8s\0") || isCompressed(value);
  if (!isApiServers && !(value.startsWith("{") && value.includes('"apiVersion"'))) return null;
  try {
    const contents = decompress(value);
    const { apiVersion, kind, metadata } = parse(contents);
    if (!apiVersion || !kind || typeof metadata !== "object") throw new Error("not an object");
    const { uid, deletionTimestamp: isBeingDeleted } = metadata;
    const name = [metadata.namespace, metadata.name].filter(Boolean).join("/");
    if (!isApiServers && !(uid && key.endsWith(`/${name}`))) return null;
    const title = keyName(`${kind} ${name}`.trim()) + (isBeingDeleted ? " (being deleted)" : "");
    const isText = !contents.startsWith("k8s\0") && !(apiVersion === "v1" && kind === "Secret");
    return { title, kind, uid, isBeingDeleted, isText };
  } catch {
    return isApiServers ? UNREADABLE : null;
  }
}

/** The text to show instead of a value that is a binary object or a Secret. */
export function titleInsteadOf(value, key) {
  const object = readObject(value, key);
  return object && !object.isText ? object.title : null;
}

/** The reason why Kubernetes forbids replacing the value `newer` with `older`, if there is one. */
export function objectConflict(key, older, newer) {
  const [then, now] = [older, newer].map((value) => readObject(value, key));
  if (then?.isUnreadable || now?.isUnreadable) return "is encrypted, damaged or in an unknown format";
  if (then?.isBeingDeleted) return "had a deletionTimestamp";
  if (then && now && then.uid !== now.uid) return "has another UID now";
  if (!then && now?.kind === "Namespace") return "is a namespace, which only kubectl deletes safely";
  return now?.isBeingDeleted ? "has a deletionTimestamp" : null;
}

/** The namespace that a key is in, or whose Namespace object it holds. */
export function namespaceOf(key) {
  const inside = /^\/registry\/(?:(?:[^/]*\.[^/]*|services)\/[^/]+|[^/.]+)\/([^/]+)\/[^/]+$/;
  return (key.match(/^\/registry\/namespaces\/([^/]+)$/) ?? key.match(inside))?.[1];
}

/** Resolves to the latest deletions of namespaces, each with its `name`, `began` and `ended`. */
export async function readDeletions(gateway) {
  const { changes = [] } = await gateway.call("/v3/history/list", prefixRange(NAMESPACES));
  const deletions = [];
  const open = new Map();
  for (const { kv, deleted } of changes.reverse()) {
    const [key, revision] = [atob(kv.key), BigInt(kv.mod_revision)];
    if (deleted || !readObject(atob(kv.value ?? ""), key)?.isBeingDeleted) {
      if (open.has(key)) open.get(key).ended = revision;
      open.delete(key);
    } else if (!open.has(key)) {
      deletions.push({ name: namespaceOf(key), began: revision });
      open.set(key, deletions.at(-1));
    }
  }
  return deletions;
}

/** The deletion that a revision is part of, if there is one. */
export const deletionOf = (deletions, { revision, firstKey, lastKey }) =>
  deletions.find(
    ({ name, began, ended = revision }) =>
      began <= revision && revision <= ended && [firstKey, lastKey].every((key) => namespaceOf(key) === name),
  );
