// What the canary (canary.js) and its worker (canary-writer.js) must agree on.

export const CANARY_PREFIX = "pontoon/canary/";
/** Write number N goes to the key N modulo this. */
export const KEYS = 512;
/** A write without a response by then counts as not acknowledged. */
export const WRITE_TIMEOUT_MS = 900;
