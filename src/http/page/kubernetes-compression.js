// Unpacks the frames of an API server that compresses its objects, like crates/cli/src/kubernetes/compression.rs.

import { inflate } from "./inflate.js";
import { fromArray, toArray } from "./key-bytes.js";

const [STORED, DEFLATE] = [0, 1];
const [ALGORITHM_AT, CHECKSUM_AT, BODY_AT] = [4, 5, 9];
const MAX_INFLATED_BYTES = 1472 << 10;

function crc32c(...parts) {
  let crc = ~0;
  for (const part of parts)
    for (const byte of part) {
      crc ^= byte;
      for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (0x82f63b78 & -(crc & 1));
    }
  return ~crc;
}

export const isCompressed = (value) => Boolean(value?.startsWith("\0k8s"));

/** The contents of a frame, or any other value unchanged. Throws if the frame is invalid. */
export function decompress(value) {
  if (!isCompressed(value)) return value;
  const frame = toArray(value);
  const body = frame.subarray(BODY_AT);
  if (new DataView(frame.buffer).getInt32(CHECKSUM_AT, true) !== crc32c(frame.subarray(0, CHECKSUM_AT), body))
    throw new Error("wrong checksum");
  if (frame[ALGORITHM_AT] === STORED) return value.slice(BODY_AT);
  if (frame[ALGORITHM_AT] !== DEFLATE) throw new Error("unknown algorithm");
  const varint = body.subarray(0, body.subarray(0, 3).findIndex((byte) => byte < 128) + 1);
  const size = varint.reduceRight((high, byte) => 128 * high + (byte % 128), 0);
  if (size === 0 || size > MAX_INFLATED_BYTES) throw new Error("invalid size");
  return fromArray(inflate(body.subarray(varint.length), size));
}
