// Keeps a list up to date with the change feed of its bucket.

import { dataUrl, pause, visible } from "./node.js";

const PAUSE_MS = 500;
const RETRY_MS = 5000;

// Returns a function that follows the keys with a percent-encoded prefix, instead of the previous
// prefix, and calls `refresh` when any of them may have changed.
export function follower(bucket, refresh, signal) {
  let current = new AbortController();
  return (prefix) => {
    current.abort();
    current = new AbortController();
    const query = `${new URLSearchParams({ bucket, cursor: "now", values: false })}&prefix=${prefix}`;
    follow(dataUrl(`changes?${query}`), refresh, AbortSignal.any([signal, current.signal]));
  };
}

// Each stream is closed at its first event, so a busy bucket does not send all its changes to the
// browser. The list is read after the next stream has started, so it misses no change.
async function follow(address, refresh, signal) {
  while (!signal.aborted) {
    await visible(signal);
    const stream = new AbortController();
    // A browser has only six connections to a node, so a hidden tab must not hold one.
    document.addEventListener("visibilitychange", () => stream.abort(), { signal: stream.signal });
    const started = performance.now();
    let next = started + RETRY_MS;
    try {
      const answer = await fetch(address, { signal: AbortSignal.any([signal, stream.signal]) });
      if (answer.status >= 400 && answer.status < 500) return;
      if (answer.ok) {
        const changed = firstEvent(answer.body).catch(() => {}).finally(() => stream.abort());
        await refresh();
        // A list that is expensive to read is read less often.
        next = started + PAUSE_MS + 3 * (performance.now() - started);
        await changed;
      }
    } catch {
      // The summary at the top of the page reports a node that does not respond.
    } finally {
      stream.abort();
    }
    await pause(next - performance.now(), signal);
  }
}

// Resolves at the first event with data, or at the end of the stream.
async function firstEvent(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  const marker = "\ndata:";
  for (let text = ""; !text.includes(marker);) {
    const { value, done } = await reader.read();
    if (done) return;
    text = text.slice(-marker.length) + value;
  }
}
