// Keep the current screen up to date by polling the API while the page is visible.
//
// A screen is an object with two functions: `load(route)` fetches its data, and `draw(data, route)` returns its elements.

import { byId, h, patch } from "./dom.js";

// Wait at least this many times the duration of the last request, so that polling cannot overload a busy cluster.
const BACKOFF_FACTOR = 25;

let current = null; // {screen, route, intervalMs, data}
let timer = 0;
let latestPoll = 0;

export function startPolling(screen, route, intervalMs) {
  current = { screen, route, intervalMs };
  refresh();
}

// Poll now instead of waiting for the timer.
export function refresh() {
  clearTimeout(timer);
  poll();
}

// Draw the screen again with the data that it has, after a change that only concerns the page.
export function redraw() {
  const { screen, route, data } = current;
  if (data) patch(byId("screen"), [screen.draw(data, route)].flat(Infinity).filter(Boolean));
}

async function poll() {
  const { screen, route, intervalMs } = current;
  const thisPoll = ++latestPoll;
  const banner = byId("connection-error");
  const startedMs = performance.now();
  let elapsedMs = 0;
  try {
    const data = await screen.load(route);
    elapsedMs = performance.now() - startedMs;
    if (thisPoll !== latestPoll) return; // The user has moved to another screen, or has changed something.
    banner.hidden = true;
    document.body.classList.remove("stale");
    current.data = data;
    redraw();
  } catch (error) {
    if (thisPoll !== latestPoll) return;
    if (error.status >= 400 && error.status < 500) {
      current.data = null;
      patch(byId("screen"), [h("div", { class: "empty" }, h("h2", {}, "Nothing to show"), h("p", {}, error.message))]);
    } else {
      banner.textContent = `No response. Retrying. (${error.message})`;
      banner.hidden = false;
      document.body.classList.add("stale");
      if (!error.status && !(error instanceof TypeError) && error.name !== "TimeoutError") console.error(error);
    }
  }
  clearTimeout(timer);
  if (!document.hidden) timer = setTimeout(poll, Math.max(intervalMs, BACKOFF_FACTOR * elapsedMs));
}
