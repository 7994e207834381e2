// The results of the search box: waiting, running, failed and finished jobs in one list.

import { get } from "./api.js";
import { argumentsCell, emptyState, screenUrl, table, title, unreachableNote } from "./components.js";
import { h } from "./dom.js";
import { endingKey, outcomeCell } from "./finished.js";
import { filterChips, filterForm, pagination, reasonText, stateBadge, taskCell, timeCell } from "./job-list.js";

export const search = {
  readsHistory: () => true,
  load: (route) => get("search", route.query),
  draw(data, route) {
    const text = route.query.text ?? "";
    if (data.jobs.length === 1 && data.jobs[0].id === text) location.replace(screenUrl("job", { id: text }));
    return [
      title("Search", h("span", { class: "muted" }, text), filterChips(route), filterForm(route, ["task", "tags"])),
      unreachableNote(data),
      data.jobs.length ? table([
        ["Task", taskCell, "main"],
        ["State", stateBadge],
        ["Last change", (job) => timeCell(job.ended_at ?? job.started_at ?? job.enqueued_at, data.now), "number"],
        ["Arguments", argumentsCell, "wide"],
        ["Details", (job) => (job.reason ? reasonText(job.reason, data.now) : outcomeCell(job)), "wide"],
      ], data.jobs, endingKey)
        : emptyState("No matching jobs", "The search covers the id, the task, the error and the argument values of each job."),
      pagination(data, route),
    ];
  },
};
