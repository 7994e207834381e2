// The Failed screen: retry or discard dead letters, singly or in bulk.

import { actionHandler, runAction } from "./actions.js";
import { get } from "./api.js";
import { argumentsCell, button, emptyState, filterForm, jobLink, pagination, table, timeAgo, title, unreachableNote } from "./components.js";
import { confirmDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { formatCount, pluralize } from "./format.js";
import { refresh } from "./polling.js";

const selectedIds = new Set();

const retriedMessage = (count) => `${pluralize(count, "job")} will run again.`;
const discardedMessage = (count) => `${pluralize(count, "job")} discarded.`;

function setSelected(ids, isSelected) {
  for (const id of ids) isSelected ? selectedIds.add(id) : selectedIds.delete(id);
  refresh();
}

// Return buttons that act on the selected jobs. Without a selection, they act on all matching jobs on all pages.
function bulkButtons(data, { task, text }) {
  const ids = [...selectedIds];
  const scope = ids.length ? `${formatCount(ids.length)} selected` : task || text ? `all ${formatCount(data.total)} matching` : "all";
  const payload = ids.length ? { ids } : { all: true, task: task || null, text: text || null };
  const jobCount = pluralize(ids.length || data.total, "job");
  const clearingSelection = (describe) => (result) => { selectedIds.clear(); return describe(result); };
  const confirmRetry = () => confirmDialog(`Retry ${jobCount}?`, "The jobs run again as soon as a worker is free.", "Retry",
    () => runAction("retry", payload, clearingSelection(retriedMessage)));
  const confirmDiscard = () => confirmDialog(`Discard ${jobCount}?`, "The jobs are deleted permanently.", "Discard",
    () => runAction("discard", payload, clearingSelection(discardedMessage)));
  return h("span", { class: "buttons" },
    button(`Retry ${scope}`, ids.length ? actionHandler("retry", payload, clearingSelection(retriedMessage)) : confirmRetry),
    button(`Discard ${scope}`, confirmDiscard, "danger"));
}

function checkbox(label, ids, checked) {
  return h("input", { type: "checkbox", "aria-label": label, checked, onchange: (event) => setSelected(ids, event.target.checked) });
}

export const failed = {
  load: (route) => get("failed", route.query),
  draw(data, route) {
    const ids = data.jobs.map((job) => job.id);
    for (const id of selectedIds) if (!ids.includes(id)) selectedIds.delete(id);
    const mayAct = data.visitor.may_act;
    const allSelected = ids.length > 0 && ids.every((id) => selectedIds.has(id));
    const columns = [
      [checkbox("Select all on this page", ids, allSelected), (job) => checkbox(`Select ${job.name} ${job.id}`, [job.id], selectedIds.has(job.id)), "select"],
      ["Task", (job) => jobLink(job.id, job.name), "main"],
      ["Error", (job) => h("span", { class: "error", title: job.error }, job.error ?? job.status), "wide"],
      ["Failed", (job) => (job.ended_at ? timeAgo(job.ended_at, data.now) : "–"), "number"],
      ["Attempts", (job) => job.attempt, "number"],
      ["Arguments", argumentsCell, "wide"],
      ["", (job) => [
        button("Retry", actionHandler("retry", { ids: [job.id] }, retriedMessage)),
        button("Discard", actionHandler("discard", { ids: [job.id] }, discardedMessage), "danger"),
      ], "actions"],
    ];
    const isFiltered = route.query.task || route.query.text;
    return [
      title("Failed", h("span", { class: "muted" }, formatCount(data.total)), filterForm(route), mayAct && ids.length ? bulkButtons(data, route.query) : null),
      unreachableNote(data),
      ids.length ? table(mayAct ? columns : columns.slice(1, -1), data.jobs, (job) => job.id)
        : emptyState("No failed jobs", isFiltered ? "No failed job matches this filter." : "Jobs that run out of retries stay here until you retry or discard them."),
      pagination(data, route, ids.length),
    ];
  },
};
