// The menu of screens, with the number of jobs on the screens that list them.

import { get } from "./api.js";
import { screenUrl, tabCount } from "./components.js";
import { byId, h, patch } from "./dom.js";

const INTERVAL_MS = 1000;
const BACKOFF_FACTOR = 25; // As for the screens: counting must not overload a busy cluster.

let shown = { entries: [], current: null };
let stages = null;
let nextAtMs = 0;

export function drawMenu(entries, current) {
  shown = { entries, current };
  patch(byId("nav"), entries.map(({ name, label, count, style }) =>
    h("a", { href: screenUrl(name), "aria-current": name === current ? "page" : null }, label, stages && count ? tabCount(count(stages), style) : null)));
}

export async function updateMenuCounts() {
  const startedMs = performance.now();
  if (startedMs < nextAtMs) return;
  nextAtMs = Infinity;
  stages = await get("counts").then((data) => data.stages, () => null); // The screen reports a lost connection.
  nextAtMs = startedMs + Math.max(INTERVAL_MS, BACKOFF_FACTOR * (performance.now() - startedMs));
  drawMenu(shown.entries, shown.current);
}
