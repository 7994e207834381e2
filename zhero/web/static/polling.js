// Keep the current screen up to date by polling the API while the page is visible.
//
// A screen is an object with two functions: `load(route)` fetches its data, and `draw(data, route)` returns its elements.

import { byId, h, patch } from "./dom.js";

// Wait at least this many times the duration of the last request, so that polling cannot overload a busy cluster.
const BACKOFF_FACTOR = 25;

let current = null; // {screen, route, intervalMs}
let timer = 0;

export function startPolling(screen, route, intervalMs) {
  current = { screen, route, intervalMs };
  refresh();
}

// Poll now instead of waiting for the timer.
export function refresh() {
  clearTimeout(timer);
  poll(current);
}

async function poll(target) {
  const { screen, route, intervalMs } = target;
  const banner = byId("connection-error");
  const startedMs = performance.now();
  let elapsedMs = 0;
  try {
    const data = await screen.load(route);
    elapsedMs = performance.now() - startedMs;
    if (target !== current) return; // The user has moved to another screen.
    banner.hidden = true;
    document.body.classList.remove("stale");
    patch(byId("screen"), [screen.draw(data, route)].flat(Infinity).filter(Boolean));
  } catch (error) {
    if (target !== current) return;
    if (error.status >= 400 && error.status < 500) {
      patch(byId("screen"), [h("div", { class: "empty" }, h("h2", {}, "Nothing to show"), h("p", {}, error.message))]);
    } else {
      banner.textContent = `No response. Retrying. (${error.message})`;
      banner.hidden = false;
      document.body.classList.add("stale");
      if (!error.status && !(error instanceof TypeError) && error.name !== "TimeoutError") console.error(error);
    }
  }
  clearTimeout(timer);
  if (!document.hidden) timer = setTimeout(poll, Math.max(intervalMs, BACKOFF_FACTOR * elapsedMs), target);
}
