// Reads of many individual keys at given revisions.

const KEYS_PER_READ = 16;

/** Resolves to {value, lease, modRevision} for each key, or null if the key did not exist. */
async function read(gateway, keys, revision) {
  const success = keys.map((key) => ({ request_range: { key: btoa(key), revision: String(revision) } }));
  try {
    const { responses } = await gateway.call("/v3/kv/txn", { success });
    return responses.map(({ response_range: { kvs: [kv] = [] } }) =>
      kv ? { value: atob(kv.value ?? ""), lease: kv.lease, modRevision: kv.mod_revision } : null,
    );
  } catch (error) {
    if (keys.length === 1 || !exceedsLimit(error)) throw error;
    return (await Promise.all(keys.map((key) => read(gateway, [key], revision)))).flat();
  }
}

/** Whether the member rejected a transaction because of --max-txn-ops or --max-request-bytes. */
export const exceedsLimit = (error) => /too many operations|too large|larger than max/.test(error.message);

/** Yields {key, older, newer} with each key's state at two revisions. Values can be large, so only a few keys
 * are read ahead. */
export async function* compareKeys(gateway, keys, olderRevision, newerRevision) {
  for (let start = 0; start < keys.length; start += KEYS_PER_READ) {
    const some = keys.slice(start, start + KEYS_PER_READ);
    const [older, newer] = await Promise.all(
      [olderRevision, newerRevision].map((revision) => read(gateway, some, revision)),
    );
    yield* some.map((key, at) => ({ key, older: older[at], newer: newer[at] }));
  }
}
