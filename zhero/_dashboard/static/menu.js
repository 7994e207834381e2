// The menu of screens, with the number of jobs on the screens that list them.

import { screenUrl, tabCount } from "./components.js";
import { byId, h, patch } from "./dom.js";

let shown = { entries: [], current: null };
let stages = null;

export function drawMenu(entries, current) {
  shown = { entries, current };
  patch(byId("nav"), entries.map(({ name, label, count, style }) =>
    h("a", { href: screenUrl(name), "aria-current": name === current ? "page" : null }, label, stages && count ? tabCount(count(stages), style) : null)));
}

export function setMenuCounts(counts) {
  stages = counts;
  drawMenu(shown.entries, shown.current);
}
