// Sends requests to the node, and polls it while the page is visible.

export class Problem extends Error {
  constructor(message, status) {
    super(message);
    this.status = status;
  }
}

// The URL is relative to this script, because a proxy may serve the console under a sub-path.
export const dataUrl = (path) => new URL(`data/${path}`, import.meta.url);

async function send(method, path, query, body, signal) {
  const address = dataUrl(path);
  for (const [name, value] of Object.entries(query ?? {})) address.searchParams.set(name, value);
  const headers = body ? { "Content-Type": "application/json" } : {};
  let answer;
  try {
    answer = await fetch(address, { method, headers, body: body && JSON.stringify(body), signal });
  } catch (error) {
    if (error.name === "AbortError") throw error;
    throw new Problem("the node is not responding", 0);
  }
  if (answer.ok) return answer.json();
  // The node explains its errors in plain text. A proxy sends a web page, which is no use as a message.
  if (answer.headers.get("Content-Type")?.startsWith("text/html")) {
    if ([502, 504].includes(answer.status)) throw new Problem("the node is not responding to the proxy", 0);
    throw new Problem(`the proxy responded with status ${answer.status}`, answer.status);
  }
  throw new Problem((await answer.text()).trim() || `status ${answer.status}`, answer.status);
}

export const get = (path, query, signal) => send("GET", path, query, null, signal);
export const put = (path, query, body) => send("PUT", path, query, body);
export const post = (path, query, body) => send("POST", path, query, body ?? {});

// Adds a bucket and a key to a path. `key` must already be percent-encoded, because it may contain
// bytes that are not valid text.
export const ofKey = (path, bucket, key) => `${path}?bucket=${encodeURIComponent(bucket)}&key=${key}`;

export function pause(ms, signal) {
  return new Promise((resolve) => {
    const timer = setTimeout(resolve, ms);
    signal.addEventListener("abort", () => { clearTimeout(timer); resolve(); }, { once: true });
  });
}

export function visible(signal) {
  return new Promise((resolve) => {
    const look = () => {
      if (document.hidden && !signal.aborted) return;
      document.removeEventListener("visibilitychange", look);
      resolve();
    };
    document.addEventListener("visibilitychange", look);
    signal.addEventListener("abort", look, { once: true });
    look();
  });
}

// Calls `ask` every `everyMs` until `signal` is aborted. Pauses while the page is hidden.
export async function repeat(ask, everyMs, signal) {
  while (!signal.aborted) {
    await visible(signal);
    if (!signal.aborted) await ask();
    await pause(everyMs, signal);
  }
}
