// Parts that the lists of jobs share: cells, filters and pages.

import { notify } from "./actions.js";
import { badge, button, jobLink, screenUrl, shortId, timeAgo, timestamp, timeUntil } from "./components.js";
import { h } from "./dom.js";
import { formatCount, formatTime } from "./format.js";
import { isDrawn } from "./polling.js";

// The built-in task whose job represents a whole workflow.
export const WORKFLOW_TASK = "runFlow";

const UNTIL_PREFIXES = { sleep: "ends ", message: "deadline ", limit: "expected " };
const FILTERS = {
  task: { type: "search", placeholder: "Task", "aria-label": "Filter by task name" },
  tags: { type: "search", placeholder: "Tags", "aria-label": "Filter by tags, such as tenant=acme" },
  text: { type: "search", placeholder: "Text", "aria-label": "Filter by text in the arguments or the error" },
  key: { type: "search", placeholder: "Key", "aria-label": "Find the override of a key" },
  day: { type: "date", "aria-label": "Filter by the day on which the job finished" },
};

// The query parameters that select jobs in every list and every bulk action.
const JOB_FILTERS = ["task", "queue", "tags", "params", "text"];
export const jobFilter = (query) => Object.fromEntries(JOB_FILTERS.filter((name) => query[name]).map((name) => [name, query[name]]));
export const describeFilter = (query) => Object.entries(jobFilter(query)).map(([name, value]) => `${name}: ${value}`).join(" · ");
export const hasJobFilter = (query) => JOB_FILTERS.some((name) => query[name]);

// Return a tag as the filter field takes it, with the quotes of a shell.
const tagText = (name, value) => `${name}=${/^[\w@%+=:,./-]+$/.test(value) ? value : `'${value.replaceAll("'", `'"'"'`)}'`}`;

// Return the screen and the tab that list a job.
function listOf({ state, stage, ended_at: endedAt }) {
  if (state === "dead") return ["failed"];
  if (endedAt) return ["history"];
  return stage === "running" ? ["running"] : ["jobs", stage];
}

// Return a link for each tag of a job, which lists the jobs with that tag.
export function tagLinks(job) {
  const [screen, stage] = listOf(job);
  return Object.entries(job.tags ?? {}).map(([name, value]) =>
    [h("a", { class: "pill chip", href: screenUrl(screen, { stage, tags: tagText(name, value) }) }, `${name}=${value}`), " "]);
}

export const isWorkflow = (job) => job.name === WORKFLOW_TASK;
export const jobName = (job) => (isWorkflow(job) ? job.params.flow || "Workflow" : job.name);

export const taskCell = (job) => [
  isWorkflow(job) ? h("a", { href: screenUrl("workflow", { id: job.id }) }, jobName(job)) : jobLink(job.id, job.name),
  h("code", { class: "muted" }, shortId(job.id), job.queue_name && job.queue_name !== "default" ? ` · ${job.queue_name}` : null),
  Object.keys(job.tags ?? {}).length ? h("div", {}, tagLinks(job)) : null,
];

export const stateBadge = (job) => badge(job.stage);

// Explain why a job has not started, with the time or the job that it waits for.
export const reasonText = ({ kind, text, until, job }, now) => h("span", { class: "reason" },
  text[0].toUpperCase() + text.slice(1), job ? [" ", jobLink(job)] : null,
  until ? h("small", { class: "muted" }, UNTIL_PREFIXES[kind] ?? null, timeUntil(until, now), `, at ${formatTime(until, now)}`) : null);

export const errorText = (error) => h("span", { class: "error", title: error }, error);
export const timeCell = (iso, now) => (iso ? [timeAgo(iso, now), h("small", { class: "muted" }, timestamp(iso, now))] : "–");

// Return how far back a list from the history reaches, or null for any other list.
export const reachNote = ({ kept_since: since, now }) =>
  (since ? h("p", { class: "muted reach" }, "This list reaches back to ", timestamp(since, now), ". Older jobs may be missing.") : null);

// Return the end of a list: links to its first and its next page, and how far back it reaches.
export function pagination(data, route) {
  if (!data.more && !route.query.after) return reachNote(data);
  const pageUrl = (after) => screenUrl(route.name, { ...route.query, after });
  return [h("p", { class: "pages" },
    route.query.after ? h("a", { href: pageUrl(null) }, "First page") : null,
    data.total ? h("span", {}, `${formatCount(data.jobs.length)} of ${formatCount(data.total)}`) : null,
    data.more ? h("a", { href: pageUrl(data.more) }, "Next page") : null), reachNote(data)];
}

// Return the filter fields of a job list. The filter applies when the user presses Enter or leaves a changed field.
export function filterForm(route, names = ["task", "tags", "text"]) {
  const apply = (event) => {
    event.preventDefault();
    const { elements } = event.currentTarget.form ?? event.currentTarget;
    const values = Object.fromEntries(names.map((name) => [name, elements[name].value.trim()]));
    location.hash = screenUrl(route.name, { ...route.query, ...values, after: null });
  };
  return h("form", { class: "filter", role: "search", onsubmit: apply },
    names.map((name) => h("input", {
      name, ...FILTERS[name], title: FILTERS[name]["aria-label"], autocomplete: "off", spellcheck: "false",
      value: route.query[name] ?? "", onchange: apply,
    })),
    h("button", { hidden: true }, "Search"));
}

// Return a button that acts on many jobs. It refuses while the list, and with it `onclick`, is for an earlier filter.
export const bulkButton = (text, onclick, className) => button(text, (event) => {
  document.querySelector(".filter :focus")?.blur(); // This applies a typed filter. A tap may leave the focus in its field.
  if (isDrawn()) onclick(event);
  else notify("The filter has changed. Check the list, and try again.", "bad");
}, className);

// Show a filter that a link has set and that has no field. Following the returned link removes the filter.
const filterChip = (route, name) => (route.query[name]
  ? h("a", { class: "pill chip", href: screenUrl(route.name, { ...route.query, [name]: null, after: null }), title: "Remove this filter" },
    `× ${name}: ${name === "since" && Date.parse(route.query.since) ? formatTime(route.query.since, Date.now()) : route.query[name]}`)
  : null);
export const filterChips = (route, ...names) => ["queue", "params", ...names].map((name) => filterChip(route, name));
