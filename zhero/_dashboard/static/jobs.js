// The Waiting and Running screens.

import { get } from "./api.js";
import { confirmCancelAll } from "./cancel-all.js";
import { argumentsCell, emptyState, progressBar, table, tabs, timeAgo, title, unreachableNote } from "./components.js";
import { h } from "./dom.js";
import { elapsedMs, formatDuration, pluralize } from "./format.js";
import { cancelButton, retryButtons, sendButton, wakeButton } from "./job-actions.js";
import { bulkButton, describeFilter, errorText, filterChips, filterForm, hasJobFilter, jobFilter, pagination, reasonText, stateBadge, taskCell } from "./job-list.js";
import { openPauseDialog, pauseNote } from "./pausing.js";

const STAGES = {
  waiting: { label: "Waiting", heading: "No waiting jobs", hint: "Jobs that are due but have not started appear here." },
  scheduled: { label: "Scheduled", heading: "No scheduled jobs", hint: "Jobs with a start time in the future appear here." },
  retrying: { label: "Retrying", heading: "No retrying jobs", hint: "Jobs that have failed and will run again appear here." },
  suspended: { label: "Suspended", heading: "No suspended jobs", hint: "Jobs that sleep or wait for a message appear here." },
};

function waitingButtons(job) {
  if (job.stage === "held") return retryButtons(job);
  return [wakeButton(job), job.reason?.kind === "message" ? sendButton(job.id) : null, job.number ? null : cancelButton(job)];
}

export const running = {
  load: (route) => get("jobs", { ...route.query, stage: "running" }),
  draw(data, route) {
    return [
      title("Running", h("span", { class: "muted" }, pluralize(data.total, "job")), filterChips(route), filterForm(route)),
      unreachableNote(data),
      data.jobs.length ? table([
        ["Task", taskCell, "main"],
        ["Duration", (job) => formatDuration(elapsedMs(job.started_at, data.now)), "number"],
        ["Node", (job) => job.node ?? "–"],
        ...(data.jobs.some((job) => job.reason) ? [["Reason", (job) => (job.reason ? reasonText(job.reason, data.now) : "–"), "wide"]] : []),
        ...(data.jobs.some((job) => job.progress) ? [["Progress", (job) => progressBar(job.progress), "wide"]] : []),
        ["Attempt", (job) => job.attempt, "number"],
        ["Arguments", argumentsCell, "wide"],
        ["", (job) => (data.visitor.may_act ? [job.reason?.kind === "message" ? sendButton(job.id) : null, cancelButton(job)] : null), "actions"],
      ], data.jobs, (job) => job.id) : emptyState("No running jobs", "Very short jobs may finish before they appear here."),
      pagination(data, route),
    ];
  },
};

function withStage({ name, query }) {
  return { name, query: { ...query, stage: Object.hasOwn(STAGES, query.stage) ? query.stage : "waiting" } };
}

export const jobs = {
  async load(route) {
    const { query } = withStage(route);
    const [list, { stages }, { pauses }] = await Promise.all([get("jobs", query), get("stage-counts", query), get("pauses")]);
    return { ...list, pauses, stages: { ...stages, [query.stage]: list.total } };
  },
  draw(data, givenRoute) {
    const route = withStage(givenRoute);
    const { stage, tags, text } = route.query;
    const isFiltered = hasJobFilter(route.query);
    const retryColumns = [["Attempts", (job) => job.attempt, "number"], ["Last error", (job) => errorText(job.error ?? job.status), "wide"]];
    return [
      title(STAGES[stage].label, filterChips(route), filterForm(route),
        data.visitor.may_act && (data.total || tags) ? h("span", { class: "buttons" },
          tags && !text ? bulkButton("Pause matching", () => openPauseDialog(jobFilter(route.query), describeFilter(route.query))) : null,
          data.total ? bulkButton(isFiltered ? "Cancel all matching" : "Cancel all", () => confirmCancelAll(route.query, STAGES[stage].label), "danger") : null) : null),
      data.pauses.map((pause) => pauseNote(pause, data)),
      tabs("Kind of waiting jobs", route, "stage", stage, Object.entries(STAGES).map(([name, { label }]) => [name, label, data.stages[name]])),
      unreachableNote(data),
      data.jobs.length ? table([
        ["Task", taskCell, "main"],
        ["State", stateBadge],
        ["Reason", (job) => (job.reason ? reasonText(job.reason, data.now) : "–"), "wide"],
        ...(stage === "retrying" ? retryColumns : [["Enqueued", (job) => (job.enqueued_at ? timeAgo(job.enqueued_at, data.now) : "–"), "number"]]),
        ["Arguments", argumentsCell, "wide"],
        ["", (job) => (data.visitor.may_act ? waitingButtons(job) : null), "actions"],
      ], data.jobs, (job) => job.id) : emptyState(STAGES[stage].heading, isFiltered ? "No job matches this filter." : STAGES[stage].hint),
      pagination(data, route),
    ];
  },
};
