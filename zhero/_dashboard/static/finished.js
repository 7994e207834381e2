// The History screen: finished jobs, newest first.

import { get, getRecent } from "./api.js";
import { argumentsCell, badge, emptyState, table, tabs, title, unreachableNote } from "./components.js";
import { h } from "./dom.js";
import { elapsedMs, formatDuration, formatValue, pluralize } from "./format.js";
import { errorText, filterChips, filterForm, pagination, taskCell, timeCell } from "./job-list.js";

const OUTCOMES = [["", "All"], ["succeeded", "Succeeded"], ["failed", "Failed"], ["cancelled", "Cancelled"], ["expired", "Expired"]];
const COUNTS_MAX_AGE_MS = 10_000; // A count reads the whole history.

// Load the number of finished jobs by outcome. A number that is not known is left out.
export const loadOutcomeCounts = async (filter) => (await getRecent("history-counts", filter, COUNTS_MAX_AGE_MS)).outcomes;

// Return the start and the end of a day in the browser's time zone, or nothing if `day` is not a date.
function boundsOfDay(day) {
  const since = new Date(`${day}T00:00`);
  if (Number.isNaN(since.getTime())) return {};
  const until = new Date(since.getFullYear(), since.getMonth(), since.getDate() + 1);
  return { since: since.toISOString(), until: until.toISOString() };
}

export function outcomeCell(job) {
  if (job.stage !== "succeeded") return job.error ? errorText(job.error) : null;
  return job.result === null ? null : h("span", { class: "params" }, formatValue(job.result));
}

export const runDuration = (job) => formatDuration(job.ended_at ? elapsedMs(job.started_at, job.ended_at) : null);

// A job that was retried has one row for each time that it has ended.
export const endingKey = (job) => `${job.id} ${job.ended_at}`;

export const finished = {
  readsHistory: () => true,
  async load({ query: { day, outcome = "", after = "", ...query } }) {
    const filter = { ...query, ...boundsOfDay(day) };
    const [list, outcomes] = await Promise.all([get("history", { ...filter, outcome, after }), loadOutcomeCounts(filter)]);
    // The count can be older than the list. A list of one page is its own count.
    return { ...list, outcomes: list.more || after ? outcomes : { ...outcomes, [outcome || "all"]: list.jobs.length } };
  },
  draw(data, route) {
    const isFiltered = Object.values(route.query).some(Boolean);
    return [
      title("History", filterChips(route, "schedule", "parent", "since"), filterForm(route, ["task", "tags", "text", "day"])),
      tabs("Outcome", route, "outcome", route.query.outcome ?? "", OUTCOMES.map(([name, label]) => [name, label, data.outcomes[name || "all"]])),
      unreachableNote(data),
      data.on_disk ? null : h("p", { class: "note wait" }, "No node keeps a history file, so finished jobs are listed only briefly. The history needs a journal."),
      data.dropped ? h("p", { class: "note wait" }, `${pluralize(data.dropped, "record was", "records were")} not stored, because of a flood of jobs or a full or slow disk.`) : null,
      data.jobs.length ? table([
        ["Task", taskCell, "main"],
        ["State", (job) => badge(job.stage)],
        ["Finished", (job) => timeCell(job.ended_at, data.now), "number"],
        ["Duration", runDuration, "number"],
        ["Arguments", argumentsCell, "wide"],
        ["Result or error", outcomeCell, "wide"],
      ], data.jobs, endingKey)
        : emptyState("No finished jobs", isFiltered ? "No job in the history matches this filter." : "Jobs appear here when they have finished."),
      pagination(data, route),
    ];
  },
};
