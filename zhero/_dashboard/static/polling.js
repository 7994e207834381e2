// Keep the current screen up to date by polling the API while the page is visible.
//
// A screen is an object with two functions: `load(route)` fetches its data, and `draw(data, route)` returns its elements.
// The menu's counts and the deaths of members are loaded and drawn together with it. A screen can also have:
// - `counts(data)`, if its own data has the response of `counts`.
// - `readsHistory(route)`, which returns whether the screen would lack the history of a dead member.

import { get } from "./api.js";
import { missingHistoryNote } from "./components.js";
import { byId, h, patch } from "./dom.js";
import { formatDuration } from "./format.js";
import { setMenuCounts } from "./menu.js";

// Wait at least this many times the duration of a request, so that polling cannot overload a busy cluster.
const BACKOFF_FACTOR = 25;
// Beyond this wait, the smaller factor applies, so that the screen of a very slow cluster is still updated.
const LONG_WAIT_MS = 15_000;
const LONG_BACKOFF_FACTOR = 5;
// How late an update may be before the screen shows the age of its data.
const LATE_MS = 3000;

// The elements whose appearance or removal moves the rest of a screen.
const LANDMARKS = ".note, tbody tr, button";

let current = null; // {screen, route, intervalMs, address, data, deaths, lastElapsedMs}
let loadedAtMs = null; // When the data on the screen was requested. Unlike performance.now(), this clock runs during sleep.
let timer = 0;
let latestPoll = 0;
let pointed = null; // The element under the pointer. Unlike :hover, this ends when a finger is lifted.

addEventListener("pointerover", (event) => { pointed = event.target; });
addEventListener("pointerout", () => { pointed = null; });

export function startPolling(screen, route, intervalMs) {
  current = { screen, route, intervalMs, address: location.hash, lastElapsedMs: 0 };
  if (!byId("screen").firstChild) loadedAtMs = null;
  refresh();
}

// Return whether the screen was drawn for the current address. After a change of a filter, it is not until data arrives.
export const isDrawn = () => Boolean(current.data) && current.address === location.hash;

// Poll now instead of waiting for the timer. The user has caused this update, so it is not held back.
export function refresh() {
  clearTimeout(timer);
  poll(true);
}

function draw(data, deaths) {
  const { screen, route } = current;
  const fresh = h("div", {}, screen.draw(data, route));
  const note = screen.readsHistory?.(route) && missingHistoryNote(deaths);
  if (note) fresh.firstChild.after(note);
  return fresh;
}

function showAge() {
  const ageMs = loadedAtMs === null ? 0 : Date.now() - loadedAtMs;
  const isOld = ageMs > current.intervalMs + LATE_MS;
  byId("age").hidden = !isOld;
  if (isOld) byId("age").textContent = `This data is ${formatDuration(Math.floor(ageMs / 1000) * 1000)} old.`;
}

setInterval(showAge, 500);

async function load({ screen, route }) {
  const [data, counts] = await Promise.all([screen.load(route), screen.counts ? null : get("counts")]);
  return [data, counts ?? screen.counts(data)];
}

// Draw the screen again with the data that it has, after a change that only concerns the page.
export function redraw() {
  if (current.data) show(draw(current.data, current.deaths));
}

// Update the screen. If that removes the focused row, the next row gets the focus.
function show(fresh) {
  const focused = document.activeElement;
  const row = focused?.closest("tbody tr");
  const [body, index] = [row?.parentNode, row?.sectionRowIndex];
  patch(byId("screen"), [...fresh.childNodes]);
  if (!focused || focused === document.activeElement) return;
  const next = body?.isConnected ? body.rows[Math.min(index, body.rows.length - 1)] : null;
  // Choose the row's link, so that pressing Enter twice does not act on a second job.
  (focused.isConnected ? focused : next?.querySelector("a") ?? byId("main")).focus({ preventScroll: true });
}

// Return whether an update would move or replace the row or the button under the pointer.
function wouldMoveTarget(fresh) {
  const [before, after] = [byId("screen"), fresh].map((root) => [...root.querySelectorAll(LANDMARKS)]);
  const identity = (element) => (element?.matches("button") ? element.textContent : element?.key ?? element?.tagName);
  const count = before.indexOf(pointed?.closest("tbody tr, button")) + 1;
  return before.slice(0, count).some((element, index) => identity(element) !== identity(after[index]));
}

async function poll(isRequested = false) {
  const thisPoll = ++latestPoll;
  const banner = byId("connection-error");
  const startedMs = performance.now();
  const requestedAtMs = Date.now();
  let elapsedMs = 0;
  try {
    const [data, { stages, deaths }] = await load(current);
    elapsedMs = performance.now() - startedMs;
    if (thisPoll !== latestPoll) return; // The user has moved to another screen, or has changed something.
    banner.hidden = true;
    document.body.classList.remove("stale");
    byId("logout").hidden = ![data].flat()[0].may_log_out;
    const fresh = draw(data, deaths);
    byId("held").hidden = isRequested || !wouldMoveTarget(fresh);
    if (byId("held").hidden) {
      Object.assign(current, { data, deaths });
      loadedAtMs = requestedAtMs;
      setMenuCounts(stages);
      show(fresh);
    }
  } catch (error) {
    if (thisPoll !== latestPoll) return;
    byId("held").hidden = true;
    if (error.status === 403 && !byId("logout").hidden) location.reload(); // The session has ended: show the login page.
    if (error.status >= 400 && error.status < 500) {
      current.data = loadedAtMs = null;
      setMenuCounts(null);
      patch(byId("screen"), [h("div", { class: "empty" }, h("h2", {}, "Nothing to show"), h("p", {}, error.message))]);
    } else {
      banner.textContent = `No response. Retrying. (${error.message})`;
      banner.hidden = false;
      document.body.classList.add("stale");
      if (!error.status && !(error instanceof TypeError) && error.name !== "TimeoutError") console.error(error);
    }
  }
  clearTimeout(timer);
  showAge();
  // One slow reply does not show that the cluster is busy.
  const busyMs = Math.min(elapsedMs, current.lastElapsedMs);
  current.lastElapsedMs = elapsedMs;
  const waitMs = Math.max(current.intervalMs, Math.min(BACKOFF_FACTOR * busyMs, LONG_WAIT_MS), LONG_BACKOFF_FACTOR * busyMs);
  if (!document.hidden) timer = setTimeout(poll, waitMs);
}
