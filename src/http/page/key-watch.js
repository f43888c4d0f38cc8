// A watch that survives the loss of its member.

import { prefixRange } from "./key-bytes.js";

const RETRY_MS = 500;

/** Watches a prefix until `signal` aborts. Calls `onChange` after events, and also whenever the watch starts,
 * because it does not replay the events that it missed while it was disconnected. */
export async function watchPrefix(gateway, prefix, signal, { onChange, onError }) {
  while (!signal.aborted) {
    try {
      const stream = await gateway.fetch("/v3/watch", { create_request: prefixRange(prefix) }, signal);
      if (!stream.ok) throw new Error((await stream.json()).message);
      for await (const line of lines(stream.body)) {
        const { result } = JSON.parse(line);
        if (!result) break;
        if (result.canceled) throw new Error(result.cancel_reason);
        onChange();
      }
    } catch (error) {
      if (!signal.aborted) onError(error);
    }
    await new Promise((done) => setTimeout(done, RETRY_MS));
  }
}

async function* lines(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const parts = (rest + value).split("\n");
    rest = parts.pop();
    yield* parts.filter((line) => line !== "");
  }
}
