// Reads of many individual keys at given revisions.

/** Values can be large, so many keys are read at once only after a small response. */
const FEW_KEYS = 16;
const MANY_KEYS = 128;
const SMALL_BYTES = 256 << 10;

/** Resolves to {value, lease, modRevision} for each {key, revision}, or null if the key did not exist. */
export async function readKeys(gateway, wanted) {
  const success = wanted.map(({ key, revision = 0 }) => ({
    request_range: { key: btoa(key), revision: String(revision) },
  }));
  try {
    const { responses } = await gateway.call("/v3/kv/txn", { success });
    return responses.map(({ response_range: { kvs: [kv] = [] } }) =>
      kv ? { value: atob(kv.value ?? ""), lease: kv.lease, modRevision: kv.mod_revision } : null,
    );
  } catch (error) {
    if (wanted.length === 1 || !exceedsLimit(error)) throw error;
    const half = wanted.length >> 1;
    const first = await readKeys(gateway, wanted.slice(0, half));
    return first.concat(await readKeys(gateway, wanted.slice(half)));
  }
}

/** Whether the member rejected a transaction because of --max-txn-ops or --max-request-bytes. */
export const exceedsLimit = (error) => ["TooManyOps", "RequestTooLarge", "MessageTooLarge"].includes(error.kind);

export const valueBytes = (pairs) => pairs.reduce((sum, pair) => sum + (pair?.value.length ?? 0), 0);

/** Yields each {key, olderRevision, newerRevision} with the key's two states, as `older` and `newer`. */
export async function* compareKeys(gateway, items) {
  let count = FEW_KEYS;
  for (let start = 0; start < items.length; ) {
    const some = items.slice(start, start + count);
    const readAt = (field) =>
      readKeys(
        gateway,
        some.map((item) => ({ key: item.key, revision: item[field] })),
      );
    const [older, newer] = await Promise.all([readAt("olderRevision"), readAt("newerRevision")]);
    yield* some.map((item, at) => ({ ...item, older: older[at], newer: newer[at] }));
    start += count;
    count = valueBytes([...older, ...newer]) < SMALL_BYTES ? MANY_KEYS : FEW_KEYS;
  }
}
