// Requests to the dashboard's JSON API. A failed request throws an Error whose `status` is the HTTP status.

const TIMEOUT_MS = 15_000;

async function fetchJson(path, options) {
  const response = await fetch(path, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) });
  const text = await response.text();
  const isJson = response.headers.get("content-type") === "application/json";
  const body = isJson ? JSON.parse(text) : { error: text };
  if (!response.ok) throw Object.assign(new Error(body.error), { status: response.status });
  return body;
}

export const get = (name, query) => fetchJson(`api/${name}?${new URLSearchParams(query ?? {})}`);

export const post = (name, payload) => fetchJson(`api/${name}`, {
  method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(payload),
});
