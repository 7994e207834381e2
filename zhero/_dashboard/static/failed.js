// The Failed screen: failed jobs, grouped by task and error. They can be retried or discarded singly or in bulk.
// Its second tab groups the failed attempts in the history.

import { actionHandler, runAction } from "./actions.js";
import { get, getRecent } from "./api.js";
import { argumentsCell, button, emptyState, screenUrl, tabCount, table, timeAgo, title, unreachableNote } from "./components.js";
import { confirmDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { formatCount, pluralize } from "./format.js";
import { confirmDiscardJob } from "./job-actions.js";
import { bulkButton, errorText, filterChips, filterForm, hasJobFilter, isWorkflow, jobFilter, pagination, reachNote, taskCell } from "./job-list.js";
import { redraw } from "./polling.js";

const FIRST_GROUPS = 5;
const ATTEMPTS_MAX_AGE_MS = 10_000; // Counting the attempts reads the history.

const selectedIds = new Set();
let showsAllGroups = false;

const retriedMessage = (count) => `${pluralize(count, "job")} will run again.`;
const discardedMessage = (count) => `${pluralize(count, "job")} discarded.`;

function setSelected(ids, isSelected) {
  for (const id of ids) isSelected ? selectedIds.add(id) : selectedIds.delete(id);
  redraw();
}

const clearingSelection = (describe) => (result) => { selectedIds.clear(); return describe(result); };

const confirmRetry = (count, payload) => confirmDialog(`Retry ${pluralize(count, "job")}?`, "The jobs run again as soon as a worker is free.", "Retry",
  () => runAction("retry", payload, clearingSelection(retriedMessage)));
const confirmDiscard = (count, payload) => confirmDialog(`Discard ${pluralize(count, "job")}?`, "The jobs are deleted permanently.", "Discard",
  () => runAction("discard", payload, clearingSelection(discardedMessage)));

// Select the jobs that were counted: those that match the filter and had failed by the time `until`.
const counted = (query, count, until) => ({ until, max_count: count, ...jobFilter(query), error: query.error || null });

// Return buttons that act on the selected jobs. Without a selection, they act on all matching jobs on all pages.
function bulkButtons({ total, last_at }, ids, query, isFiltered) {
  const scope = ids.length ? `${formatCount(ids.length)} selected` : isFiltered ? `all ${formatCount(total)} matching` : "all";
  const payload = ids.length ? { ids } : counted(query, total, last_at);
  return h("span", { class: "buttons" },
    bulkButton(`Retry ${scope}`, ids.length ? actionHandler("retry", payload, clearingSelection(retriedMessage)) : () => confirmRetry(total, payload)),
    bulkButton(`Discard ${scope}`, () => confirmDiscard(ids.length || total, payload), "danger"));
}

const groupKey = (group) => `${group.name} ${group.error}`;
const groupColumns = (urlOf, unit, now) => [
  ["Task", (group) => h("a", { href: urlOf(group) }, isWorkflow(group) ? "(workflow)" : group.name), "main"],
  ["Error", (group) => h("a", { href: urlOf(group) }, errorText(group.error)), "wide"],
  [unit, (group) => h("b", {}, formatCount(group.count)), "number"],
  ["First", (group) => (group.first_at ? timeAgo(group.first_at, now) : "–"), "number"],
  ["Last", (group) => (group.last_at ? timeAgo(group.last_at, now) : "–"), "number"],
];

const kindTabs = ({ name, query }, counts) => h("nav", { class: "tabs", "aria-label": "Kind of failures", key: "kinds" },
  [["failed", "Failed jobs"], ["attempts", "All failed attempts"]].map(([screen, label]) =>
    h("a", { href: screenUrl(screen, { ...jobFilter(query), params: null }), "aria-current": screen === name ? "true" : null }, label, tabCount(counts[screen]))));

function groupsTable({ groups, group_count, now, visitor }, route) {
  const queryOf = (group) => ({ ...jobFilter(route.query), task: group.name, error: group.error });
  const payloadOf = (group) => counted(queryOf(group), group.count, group.last_at);
  const toggle = () => { showsAllGroups = !showsAllGroups; redraw(); };
  return [
    h("div", { class: "title", key: "groups" }, h("h2", {}, "By task and error"), h("span", { class: "muted" }, pluralize(group_count, "group")),
      groups.length > FIRST_GROUPS ? h("span", { class: "buttons" }, button(showsAllGroups ? "Show fewer" : "Show more", toggle)) : null),
    table([
      ...groupColumns((group) => screenUrl("failed", queryOf(group)), "Jobs", now),
      ["", (group) => (visitor.may_act ? [
        bulkButton(`Retry ${formatCount(group.count)}`, () => confirmRetry(group.count, payloadOf(group))),
        bulkButton(`Discard ${formatCount(group.count)}`, () => confirmDiscard(group.count, payloadOf(group)), "danger"),
      ] : null), "actions"],
    ], showsAllGroups ? groups : groups.slice(0, FIRST_GROUPS), groupKey, "Failure groups"),
    h("h2", { key: "jobs" }, "Jobs"),
  ];
}

export const attempts = {
  readsHistory: () => true,
  async load(route) {
    const [grouped, list] = await Promise.all([get("failure-groups", { ...route.query, attempts: "yes" }), get("failed", jobFilter(route.query))]);
    return { ...grouped, counts: { failed: list.total, attempts: grouped.job_count } };
  },
  draw: (data, route) => [
    title("Failed", h("span", { class: "muted" }, pluralize(data.job_count, "attempt")), filterChips(route), filterForm(route)),
    kindTabs(route, data.counts),
    unreachableNote(data),
    data.groups.length ? table(groupColumns((group) => screenUrl("job", { id: group.example }), "Attempts", data.now), data.groups, groupKey)
      : emptyState("No failed attempts", "The errors in the history appear here, including those that were retried."),
    reachNote(data),
  ],
};

function checkbox(label, ids, checked) {
  return h("input", { type: "checkbox", "aria-label": label, checked, onchange: (event) => setSelected(ids, event.target.checked) });
}

export const failed = {
  async load(route) {
    const [list, grouped, tried] = await Promise.all([get("failed", route.query), get("failure-groups", route.query),
      route.query.params ? {} : getRecent("failure-groups", { ...jobFilter(route.query), attempts: "yes" }, ATTEMPTS_MAX_AGE_MS)]);
    // The total comes from the groups, like the cut-off time of the bulk actions.
    return { ...grouped, ...list, total: grouped.job_count, counts: { failed: grouped.job_count, attempts: tried.job_count } };
  },
  draw(data, route) {
    const ids = data.jobs.map((job) => job.id);
    const selected = ids.filter((id) => selectedIds.has(id));
    const mayAct = data.visitor.may_act;
    const allSelected = ids.length > 0 && selected.length === ids.length;
    const columns = [
      [checkbox("Select all on this page", ids, allSelected), (job) => checkbox(`Select ${job.name} ${job.id}`, [job.id], selectedIds.has(job.id)), "select"],
      ["Task", taskCell, "main"],
      ["Error", (job) => errorText(job.error ?? job.status), "wide"],
      ["Failed", (job) => (job.ended_at ? timeAgo(job.ended_at, data.now) : "–"), "number"],
      ["Attempts", (job) => (isWorkflow(job) ? "–" : job.attempt), "number"],
      ["Arguments", argumentsCell, "wide"],
      ["", (job) => [
        button("Retry", actionHandler("retry", { ids: [job.id] }, retriedMessage)),
        button("Discard", () => confirmDiscardJob(job, discardedMessage), "danger"),
      ], "actions"],
    ];
    const isFiltered = hasJobFilter(route.query) || route.query.error;
    return [
      title("Failed", h("span", { class: "muted" }, pluralize(data.total, "job")), filterChips(route, "error"), filterForm(route),
        mayAct && data.total ? bulkButtons(data, selected, route.query, isFiltered) : null),
      kindTabs(route, data.counts),
      unreachableNote(data),
      data.groups.length && !route.query.error ? groupsTable(data, route) : null,
      ids.length ? table(mayAct ? columns : columns.slice(1, -1), data.jobs, (job) => job.id, "Failed jobs")
        : emptyState("No failed jobs", isFiltered ? "No failed job matches this filter." : "Jobs that run out of retries stay here until you retry or discard them."),
      pagination(data, route),
    ];
  },
};
