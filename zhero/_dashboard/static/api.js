// Requests to the dashboard's JSON API. A failed request throws an Error whose `status` is the HTTP status.

const TIMEOUT_MS = 15_000;

async function fetchJson(path, options, timeoutMs = TIMEOUT_MS) {
  const response = await fetch(path, { ...options, signal: AbortSignal.timeout(timeoutMs) });
  const text = await response.text();
  const isJson = response.headers.get("content-type") === "application/json";
  const body = isJson ? JSON.parse(text) : { error: text };
  if (!response.ok) throw Object.assign(new Error(body.error), { status: response.status });
  return body;
}

export const get = (name, query, timeoutMs) => fetchJson(`api/${name}?${new URLSearchParams(query ?? {})}`, {}, timeoutMs);

const recent = new Map(); // The last response of each endpoint, as {search, atMs, body}.

// Like `get`, but return the last response again if it is for the same query and not older than `maxAgeMs`.
export async function getRecent(name, query, maxAgeMs) {
  const search = String(new URLSearchParams(query));
  const last = recent.get(name);
  if (last?.search === search && performance.now() - last.atMs <= maxAgeMs) return last.body;
  const body = await get(name, query);
  recent.set(name, { search, atMs: performance.now(), body });
  return body;
}

export const post = (path, payload) => fetchJson(path, {
  method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(payload),
}).catch((error) => {
  throw error.status ? error : new Error(`No response, so this may or may not have taken effect. (${error.message})`);
});
