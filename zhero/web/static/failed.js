// The Failed screen: failed jobs, grouped by task and error. They can be retried or discarded singly or in bulk.

import { actionHandler, runAction } from "./actions.js";
import { get } from "./api.js";
import { argumentsCell, button, emptyState, screenUrl, table, timeAgo, title, unreachableNote } from "./components.js";
import { confirmDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { formatCount, pluralize } from "./format.js";
import { errorText, filterChip, filterForm, pagination, taskCell } from "./job-list.js";
import { redraw } from "./polling.js";

const FIRST_GROUPS = 5;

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

const allMatching = ({ task, text, error }) => ({ all: true, task: task || null, text: text || null, error: error || null });

// Return buttons that act on the selected jobs. Without a selection, they act on all matching jobs on all pages.
function bulkButtons(total, query, isFiltered) {
  const ids = [...selectedIds];
  const scope = ids.length ? `${formatCount(ids.length)} selected` : isFiltered ? `all ${formatCount(total)} matching` : "all";
  const payload = ids.length ? { ids } : allMatching(query);
  return h("span", { class: "buttons" },
    button(`Retry ${scope}`, ids.length ? actionHandler("retry", payload, clearingSelection(retriedMessage)) : () => confirmRetry(total, payload)),
    button(`Discard ${scope}`, () => confirmDiscard(ids.length || total, payload), "danger"));
}

function groupsTable({ groups, group_count, now, visitor }, route) {
  const queryOf = (group) => ({ text: route.query.text, task: group.name, error: group.error });
  const toggle = () => { showsAllGroups = !showsAllGroups; redraw(); };
  return [
    h("div", { class: "title", key: "groups" }, h("h2", {}, "By task and error"), h("span", { class: "muted" }, pluralize(group_count, "group")),
      groups.length > FIRST_GROUPS ? h("span", { class: "buttons" }, button(showsAllGroups ? "Show fewer" : "Show more", toggle)) : null),
    table([
      ["Task", (group) => h("a", { href: screenUrl("failed", queryOf(group)) }, group.name), "main"],
      ["Error", (group) => h("a", { href: screenUrl("failed", queryOf(group)) }, errorText(group.error)), "wide"],
      ["Jobs", (group) => h("b", {}, formatCount(group.count)), "number"],
      ["First", (group) => (group.first_at ? timeAgo(group.first_at, now) : "–"), "number"],
      ["Last", (group) => (group.last_at ? timeAgo(group.last_at, now) : "–"), "number"],
      ["", (group) => (visitor.may_act ? [
        button(`Retry ${formatCount(group.count)}`, () => confirmRetry(group.count, allMatching(queryOf(group)))),
        button(`Discard ${formatCount(group.count)}`, () => confirmDiscard(group.count, allMatching(queryOf(group))), "danger"),
      ] : null), "actions"],
    ], showsAllGroups ? groups : groups.slice(0, FIRST_GROUPS), (group) => `${group.name} ${group.error}`, "Failure groups"),
    h("h2", { key: "jobs" }, "Jobs"),
  ];
}

function checkbox(label, ids, checked) {
  return h("input", { type: "checkbox", "aria-label": label, checked, onchange: (event) => setSelected(ids, event.target.checked) });
}

export const failed = {
  async load(route) {
    const [list, grouped] = await Promise.all([get("failed", route.query), get("failure-groups", route.query)]);
    // Only the group knows how many jobs have one error.
    const total = route.query.error ? grouped.job_count : list.total;
    return { ...grouped, ...list, total };
  },
  draw(data, route) {
    const ids = data.jobs.map((job) => job.id);
    for (const id of selectedIds) if (!ids.includes(id)) selectedIds.delete(id);
    const mayAct = data.visitor.may_act;
    const allSelected = ids.length > 0 && ids.every((id) => selectedIds.has(id));
    const columns = [
      [checkbox("Select all on this page", ids, allSelected), (job) => checkbox(`Select ${job.name} ${job.id}`, [job.id], selectedIds.has(job.id)), "select"],
      ["Task", taskCell, "main"],
      ["Error", (job) => errorText(job.error ?? job.status), "wide"],
      ["Failed", (job) => (job.ended_at ? timeAgo(job.ended_at, data.now) : "–"), "number"],
      ["Attempts", (job) => job.attempt, "number"],
      ["Arguments", argumentsCell, "wide"],
      ["", (job) => [
        button("Retry", actionHandler("retry", { ids: [job.id] }, retriedMessage)),
        button("Discard", actionHandler("discard", { ids: [job.id] }, discardedMessage), "danger"),
      ], "actions"],
    ];
    const isFiltered = route.query.task || route.query.text || route.query.error;
    return [
      title("Failed", h("span", { class: "muted" }, pluralize(data.total, "job")), filterChip(route, "error"), filterForm(route),
        mayAct && data.total ? bulkButtons(data.total, route.query, isFiltered) : null),
      unreachableNote(data),
      data.groups.length && !route.query.error ? groupsTable(data, route) : null,
      ids.length ? table(mayAct ? columns : columns.slice(1, -1), data.jobs, (job) => job.id, "Failed jobs")
        : emptyState("No failed jobs", isFiltered ? "No failed job matches this filter." : "Jobs that run out of retries stay here until you retry or discard them."),
      pagination(data, route),
    ];
  },
};
