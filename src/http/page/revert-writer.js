// Writes a plan with guarded transactions, as `pontoon revert` does (revert/apply.rs and revert/writer.rs).

import { clusterTime } from "./connection.js";
import { exceedsLimit, readKeys } from "./key-reads.js";
import { changedSince } from "./selection.js";

/** The TTL of a lease that replaces one that has ended. The history does not record the original one. */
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

const operation = ({ key, older }, lease) =>
  older
    ? { request_put: { key: btoa(key), value: btoa(older.value), lease } }
    : { request_delete_range: { key: btoa(key) } };

const putsFirst = (writes) => writes.toSorted((a, b) => !a.older - !b.older);

const leasesOf = (writes) => [...new Set(writes.map(({ older }) => older?.lease).filter(Boolean))];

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
  /** When each lease of the written keys expires. One that was still alive has kept its own TTL. */
  expiries = new Map();
  /** The new lease for each one that has ended. With the old ID, its owner would not notice a lost lock. */
  replacements = new Map();
  /** The label of the writes. */
  label = null;

  constructor(gateway, plannedAt) {
    Object.assign(this, { gateway, plannedAt });
  }

  /** Writes until all keys are done or `signal` aborts, and skips the keys that have changed. */
  async inBatches(writes, signal, onProgress) {
    // With all puts first, the undo of a rename never leaves a record under neither name.
    const pending = putsFirst(writes);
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
      if (error.kind !== "LeaseNotFound") throw error;
      await this.regrant(writes);
      return this.tryCommit(writes);
    }
  }

  async tryCommit(writes) {
    const absent = writes.filter(({ newer }) => !newer).map(({ key }) => key);
    const created = await changedSince(this.gateway, absent, this.plannedAt);
    if (created.size > 0) return writes.filter(({ key }) => created.has(key));
    const revision = await this.transact(writes);
    if (!revision) {
      const current = await readKeys(this.gateway, writes);
      return writes.filter(({ newer }, at) => current[at]?.modRevision !== newer?.modRevision);
    }
    this.written += writes.length;
    // A key that was created and deleted between the check above and the transaction is deleted again.
    const raced = await changedSince(this.gateway, absent, this.plannedAt, revision);
    for (const write of writes.filter(({ key }) => raced.has(key))) {
      await this.transact([{ key: write.key, newer: { modRevision: String(revision) } }]);
      this.written -= 1;
      this.skipped.push(write);
    }
    const leases = leasesOf(writes).map((former) => this.leaseFor(former));
    for (const ID of leases.filter((ID) => !this.expiries.has(ID))) {
      const { TTL = 0 } = await this.gateway.call("/v3/lease/timetolive", { ID });
      this.expiries.set(ID, (await clusterTime()) + Math.max(0, TTL) * 1000);
    }
    return null;
  }

  /** Resolves to the revision, or to null if a guard failed. */
  async transact(writes) {
    const success = putsFirst(writes).map((write) => operation(write, this.leaseFor(write.older?.lease)));
    const request = { compare: writes.map(guard), success };
    const { succeeded, header } = await this.gateway.call(
      "/v3/kv/txn",
      request,
      undefined,
      undefined,
      this.label,
    );
    if (!succeeded) return null;
    this.revisions.push(BigInt(header.revision));
    return this.revisions.at(-1);
  }

  leaseFor(former) {
    return this.replacements.get(former) ?? former;
  }

  async regrant(writes) {
    for (const former of leasesOf(writes)) {
      const { TTL = 0 } = await this.gateway.call("/v3/lease/timetolive", { ID: this.leaseFor(former) });
      if (TTL >= 0) continue;
      const { ID } = await this.gateway.call("/v3/lease/grant", { TTL: REGRANT_SECONDS });
      this.replacements.set(former, ID);
    }
  }
}
