// The entry point of the dashboard: navigation between screens, and global event handlers.

import { notify } from "./actions.js";
import { post } from "./api.js";
import { screenUrl } from "./components.js";
import { byId } from "./dom.js";
import { attempts, failed } from "./failed.js";
import { finished } from "./finished.js";
import { job } from "./job.js";
import { jobs, running } from "./jobs.js";
import { installShortcuts } from "./keyboard.js";
import { overrides } from "./limits.js";
import { drawMenu } from "./menu.js";
import { members, overview } from "./overview.js";
import { refresh, startPolling } from "./polling.js";
import { queues } from "./queues.js";
import { schedules } from "./schedules.js";
import { search } from "./search.js";
import { task, tasks } from "./tasks.js";
import { workflow, workflows } from "./workflows.js";

// The screens by route name. Those with a shortcut are in the menu.
const SCREENS = {
  overview: { label: "Overview", shortcut: "o", screen: overview, intervalMs: 1000 },
  jobs: { label: "Waiting", shortcut: "w", screen: jobs, intervalMs: 2000, count: (stages) => stages.waiting + stages.held },
  running: { label: "Running", shortcut: "r", screen: running, intervalMs: 1000, count: (stages) => stages.running },
  failed: { label: "Failed", shortcut: "f", screen: failed, intervalMs: 2000, count: (stages) => stages.failed, style: "bad" },
  history: { label: "History", shortcut: "h", screen: finished, intervalMs: 5000 },
  workflows: { label: "Workflows", shortcut: "l", screen: workflows, intervalMs: 2000 },
  tasks: { label: "Tasks", shortcut: "t", screen: tasks, intervalMs: 2000 },
  queues: { label: "Queues", shortcut: "q", screen: queues, intervalMs: 2000 },
  schedules: { label: "Schedules", shortcut: "s", screen: schedules, intervalMs: 2000 },
  members: { label: "Members", shortcut: "m", screen: members, intervalMs: 2000 },
  attempts: { label: "Failed attempts", screen: attempts, intervalMs: 5000 },
  overrides: { label: "Overrides", screen: overrides, intervalMs: 2000 },
  search: { label: "Search", screen: search, intervalMs: 5000 },
  job: { label: "Job", screen: job, intervalMs: 2000 },
  workflow: { label: "Workflow", screen: workflow, intervalMs: 2000 },
  task: { label: "Task", screen: task, intervalMs: 2000 },
};
const MENU = Object.entries(SCREENS).filter(([, entry]) => entry.shortcut).map(([name, entry]) => ({ name, ...entry }));

function parseRoute(url) {
  const [name, query] = new URL(url).hash.replace(/^#\/?/, "").split("?");
  return { name: Object.hasOwn(SCREENS, name) ? name : "overview", query: Object.fromEntries(new URLSearchParams(query)) };
}

function show(route) {
  const { label, screen, intervalMs } = SCREENS[route.name];
  drawMenu(MENU, route.name);
  byId("find").elements.text.value = route.name === "search" ? route.query.text ?? "" : "";
  document.title = `${route.query.id ?? route.query.name ?? label} · zhero`;
  startPolling(screen, route, intervalMs);
}

addEventListener("hashchange", (event) => {
  const [previous, route] = [event.oldURL, event.newURL].map(parseRoute);
  // If only a filter, a tab or the page has changed, the screen stays, so that the focus stays too.
  if (route.name !== previous.name || route.query.id !== previous.query.id || route.query.name !== previous.query.name) {
    byId("screen").replaceChildren();
    byId("main").focus({ preventScroll: true });
  }
  scrollTo(0, 0);
  show(route);
});
document.addEventListener("visibilitychange", () => document.hidden || refresh());
byId("find").addEventListener("submit", (event) => {
  event.preventDefault();
  const text = event.target.elements.text.value.trim();
  if (!text) return;
  location.hash = screenUrl("search", { text });
  byId("main").focus({ preventScroll: true });
});
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  byId("main").focus();
});
byId("logout").addEventListener("click", () => post("logout", {}).then(() => location.reload(), (error) => notify(error.message, "bad")));
byId("zone").textContent = `Time zone: ${Intl.DateTimeFormat().resolvedOptions().timeZone}`;
installShortcuts(MENU);
show(parseRoute(location.href));
