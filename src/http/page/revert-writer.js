// Writes a plan with guarded transactions, as `pontoon revert` does (revert/apply.rs and revert/writer.rs).

import { exceedsLimit, readKeys } from "./key-reads.js";
import { changedSince } from "./selection.js";

/** The TTL of a lease that is granted again. The history does not record the original one. */
export const REGRANT_SECONDS = 3600;
/** A batch starts within the default limits, and is halved whenever the member rejects it. */
const BATCH_KEYS = 128;
const BATCH_BYTES = 1 << 20;

const guard = ({ key, newer }) => ({
  key: btoa(key),
  target: "MOD",
  result: "EQUAL",
  mod_revision: newer?.modRevision ?? "0",
});

const operation = ({ key, older }) =>
  older
    ? { request_put: { key: btoa(key), value: btoa(older.value), lease: older.lease } }
    : { request_delete_range: { key: btoa(key) } };

/** The API does not report the member's limit, so this tests it with only the guards. */
export async function hasTooManyOperations(gateway, writes) {
  const compare = writes.map(guard);
  if (JSON.stringify(compare).length > BATCH_BYTES) return true;
  try {
    await gateway.call("/v3/kv/txn", { compare });
    return false;
  } catch (error) {
    if (exceedsLimit(error)) return true;
    throw error;
  }
}

/** Returns at least one write. */
function firstThatFit(writes, maxKeys) {
  let bytes = 0;
  return writes.slice(0, maxKeys).filter(({ key, older }, at) => {
    bytes += 2 * key.length + (older?.value.length ?? 0);
    return at === 0 || bytes <= BATCH_BYTES;
  });
}

export class RevertWriter {
  written = 0;
  /** The writes whose keys changed before their batch. */
  skipped = [];
  /** The revision of each transaction. */
  revisions = [];
  /** When the first lease that was granted again expires. */
  expiry = null;

  constructor(gateway, plannedAt) {
    Object.assign(this, { gateway, plannedAt });
  }

  /** Writes until all keys are done or `signal` aborts, and skips the keys that have changed. */
  async inBatches(writes, signal, onProgress) {
    const pending = [...writes];
    let maxKeys = BATCH_KEYS;
    while (pending.length > 0 && !signal.aborted) {
      const batch = firstThatFit(pending, maxKeys);
      try {
        const changed = await this.commit(batch);
        const unwritten = changed ? batch.filter((write) => !changed.includes(write)) : [];
        this.skipped.push(...(changed ?? []));
        pending.splice(0, batch.length, ...unwritten);
      } catch (error) {
        if (batch.length === 1 || !exceedsLimit(error)) throw error;
        maxKeys = batch.length >> 1;
      }
      onProgress(writes.length - pending.length);
    }
  }

  /** Writes one transaction and resolves to null, or else resolves to the writes whose keys have changed. */
  async commit(writes) {
    try {
      return await this.tryCommit(writes);
    } catch (error) {
      if (!error.message.includes("lease not found")) throw error;
      await this.regrant(writes);
      return this.tryCommit(writes);
    }
  }

  async tryCommit(writes) {
    const absent = writes.filter(({ newer }) => !newer).map(({ key }) => key);
    const created = await changedSince(this.gateway, absent, this.plannedAt);
    if (created.size > 0) return writes.filter(({ key }) => created.has(key));
    const request = { compare: writes.map(guard), success: writes.map(operation) };
    const { succeeded, header } = await this.gateway.call("/v3/kv/txn", request);
    if (!succeeded) {
      const current = await readKeys(this.gateway, writes);
      return writes.filter(({ newer }, at) => current[at]?.modRevision !== newer?.modRevision);
    }
    this.written += writes.length;
    this.revisions.push(BigInt(header.revision));
    return null;
  }

  async regrant(writes) {
    for (const ID of new Set(writes.map(({ older }) => older?.lease).filter(Boolean))) {
      try {
        await this.gateway.call("/v3/lease/grant", { ID, TTL: REGRANT_SECONDS });
        this.expiry ??= Date.now() + REGRANT_SECONDS * 1000;
      } catch (error) {
        if (!error.message.includes("lease already exists")) throw error;
      }
    }
  }
}
