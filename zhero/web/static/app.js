// The entry point of the dashboard: navigation between screens, and global event handlers.

import { byId, h, patch } from "./dom.js";
import { failed } from "./failed.js";
import { job, jobs, running } from "./jobs.js";
import { members, overview } from "./overview.js";
import { refresh, startPolling } from "./polling.js";
import { schedules } from "./schedules.js";
import { task, tasks } from "./tasks.js";

// The screens by route name. A screen without a label is not in the menu.
const SCREENS = {
  overview: { label: "Overview", screen: overview, intervalMs: 1000 },
  running: { label: "Running", screen: running, intervalMs: 1000 },
  jobs: { label: "Jobs", screen: jobs, intervalMs: 2000 },
  failed: { label: "Failed", screen: failed, intervalMs: 2000 },
  tasks: { label: "Tasks", screen: tasks, intervalMs: 2000 },
  schedules: { label: "Schedules", screen: schedules, intervalMs: 2000 },
  members: { label: "Members", screen: members, intervalMs: 2000 },
  job: { screen: job, intervalMs: 2000 },
  task: { screen: task, intervalMs: 2000 },
};

function currentRoute() {
  const [name, query] = location.hash.replace(/^#\/?/, "").split("?");
  return { name: name in SCREENS ? name : "overview", query: Object.fromEntries(new URLSearchParams(query)) };
}

function showCurrentRoute() {
  const route = currentRoute();
  const { label, screen, intervalMs } = SCREENS[route.name];
  patch(byId("nav"), Object.entries(SCREENS).filter(([, entry]) => entry.label).map(([name, entry]) =>
    h("a", { href: `#/${name}`, "aria-current": name === route.name ? "page" : null }, entry.label)));
  byId("nav").querySelector("[aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });
  document.title = `${label ?? route.query.id ?? route.query.name} · zhero`;
  startPolling(screen, route, intervalMs);
}

addEventListener("hashchange", () => {
  byId("screen").replaceChildren();
  scrollTo(0, 0);
  showCurrentRoute();
});
document.addEventListener("visibilitychange", () => document.hidden || refresh());
document.addEventListener("keydown", (event) => {
  if (event.key === "/" && !event.target.closest("input, textarea, dialog")) {
    event.preventDefault();
    byId("find").elements.id.focus();
  }
});
byId("find").addEventListener("submit", (event) => {
  event.preventDefault();
  const id = event.target.elements.id.value.trim();
  if (id) location.hash = `#/job?id=${encodeURIComponent(id)}`;
});
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  byId("main").focus();
});
showCurrentRoute();
