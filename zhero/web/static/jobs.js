// The Running and Jobs screens, and the detail screen of one job.

import { actionHandler, notify } from "./actions.js";
import { get } from "./api.js";
import {
  argumentsCell, badge, button, emptyState, filterForm, jobLink, pagination, progressBar, shortId, table, timeAgo,
  timeUntil, title, unreachableNote,
} from "./components.js";
import { infoDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { elapsedMs, formatCount, formatDuration, formatTime, formatValue, pluralize } from "./format.js";

const QUEUE_LABELS = { global: "Waiting", delayed: "Scheduled", local: "Assigned", "": "All" };
const NO_STACK = "No response. A job that blocks the event loop keeps its node from responding. The node's log names that job.";
const NO_LONGER_FAILED = "The job is no longer in the list of failed jobs.";
const NOT_RETRIED = "The job is no longer in the list of failed jobs, or a newer unique job has replaced it.";

// Describe the steps that a workflow step waits for.
const waitingFor = (job) => (job.waits_for?.length ? `waiting for ${job.waits_for.join(", ")}` : null);
const taskCell = (job) => [jobLink(job.id, job.name), h("code", { class: "muted" }, shortId(job.id))];

const cancelHandler = (ids) => actionHandler("cancel", { ids }, (cancelled) =>
  (cancelled ? "Cancellation requested." : "The job has finished, or cannot be stopped."));

export const running = {
  load: (route) => get("jobs", { ...route.query, queue: "processing" }),
  draw(data, route) {
    return [
      title("Running", h("span", { class: "muted" }, pluralize(data.total, "job")), filterForm(route)),
      unreachableNote(data),
      data.jobs.length ? table([
        ["Task", taskCell, "main"],
        ["Duration", (job) => formatDuration(elapsedMs(job.started_at, data.now)), "number"],
        ["Node", (job) => job.node ?? "–"],
        ...(data.jobs.some((job) => job.progress) ? [["Progress", (job) => progressBar(job.progress), "wide"]] : []),
        ["Attempt", (job) => job.attempt, "number"],
        ["Arguments", argumentsCell, "wide"],
        ["", (job) => (data.visitor.may_act ? button("Cancel", cancelHandler([job.id])) : null), "actions"],
      ], data.jobs, (job) => job.id) : emptyState("No running jobs", "Very short jobs may finish before they appear here."),
      pagination(data, route, data.jobs.length),
    ];
  },
};

export const jobs = {
  load: (route) => get("jobs", { queue: "global", ...route.query }),
  draw(data, route) {
    const queue = route.query.queue ?? "global";
    const queueUrl = (name) => `#/jobs?${new URLSearchParams({ ...route.query, queue: name, after: "" })}`;
    return [
      title("Jobs", h("span", { class: "muted" }, formatCount(data.total)), filterForm(route)),
      h("nav", { class: "tabs", "aria-label": "Queues" }, Object.entries(QUEUE_LABELS).map(([name, label]) =>
        h("a", { href: queueUrl(name), "aria-current": name === queue ? "true" : null }, label))),
      unreachableNote(data),
      data.jobs.length ? table([
        ["Task", taskCell, "main"],
        ["State", (job) => badge(job.state)],
        ["Due", (job) => (job.run_at ? timeUntil(job.run_at, data.now) : waitingFor(job) || "now"), "number"],
        ["Enqueued", (job) => (job.enqueued_at ? timeAgo(job.enqueued_at, data.now) : "–"), "number"],
        ["Arguments", argumentsCell, "wide"],
        ["", (job) => (data.visitor.may_act && !job.number ? button("Cancel", cancelHandler([job.id])) : null), "actions"],
      ], data.jobs, (job) => job.id) : emptyState(
        queue === "global" ? "No waiting jobs" : "No matching jobs",
        queue === "global" ? "Jobs that are ready but have not started appear here." : "Choose another queue or another task."),
      pagination(data, route, data.jobs.length),
    ];
  },
};

function timelineEntry(label, iso, now, detail) {
  if (!iso) return null;
  return h("li", {}, h("b", {}, label), h("time", { datetime: iso }, formatTime(iso, now)), h("span", { class: "muted" }, detail));
}

function copyButton(job) {
  if (!navigator.clipboard) return null; // Browsers provide the clipboard only over HTTPS and on localhost.
  return button("Copy as JSON", async (event) => {
    const clicked = event.currentTarget;
    await navigator.clipboard.writeText(JSON.stringify(job, null, 2));
    clicked.textContent = "Copied";
  });
}

async function showStack(job) {
  const { stack } = await get("stack", { id: job.id });
  infoDialog(`Stack trace of ${job.name}`, h("pre", { tabindex: "0" }, stack || NO_STACK));
}

function* actionButtons(job) {
  const ids = [job.id];
  if (job.state === "running") yield button("Stack trace", () => showStack(job).catch((error) => notify(error.message, "bad")));
  if (job.state === "dead") {
    yield button("Retry", actionHandler("retry", { ids }, (count) => (count ? "The job will run again." : NOT_RETRIED)), "main");
    yield button("Discard", actionHandler("discard", { ids }, (count) => (count ? "The job was discarded." : NO_LONGER_FAILED)), "danger");
  } else if (!["succeeded", "failed"].includes(job.state) && !job.number) {
    yield button("Cancel", cancelHandler(ids), "danger");
  }
}

export const job = {
  load: (route) => get("job", { id: route.query.id ?? "" }),
  draw(data) {
    const { job, now } = data;
    const params = Object.entries(job.params ?? {});
    return [
      h("div", { class: "title" }, h("h1", {}, job.name ?? "Job"), badge(job.state),
        h("span", { class: "buttons" }, data.visitor.may_act ? [...actionButtons(job)] : null, copyButton(job))),
      h("p", { class: "muted" }, h("code", { class: "full-id" }, job.id)),
      job.error ? h("section", { class: "panel pad bad" }, h("h2", {}, "Error"), h("p", { class: "error" }, job.error),
        job.traceback ? h("pre", { tabindex: "0" }, job.traceback) : null) : null,
      "result" in job ? h("section", { class: "panel pad" }, h("h2", {}, "Result"), h("pre", { tabindex: "0" }, formatValue(job.result))) : null,
      job.progress ? h("section", { class: "panel pad" }, h("h2", {}, "Progress"), progressBar(job.progress)) : null,
      job.enqueued_at ? h("section", { class: "panel pad" }, h("h2", {}, "Timeline"), h("ol", { class: "timeline" },
        timelineEntry("Enqueued", job.enqueued_at, now, ""),
        timelineEntry("Due", job.run_at, now, ""),
        timelineEntry("Started", job.started_at, now, `attempt ${job.attempt}${job.node ? ` on ${job.node}` : ""}`),
        timelineEntry("Finished", job.ended_at, now, job.started_at ? `after ${formatDuration(elapsedMs(job.started_at, job.ended_at))}` : ""))) : null,
      job.params ? h("section", { class: "panel pad" }, h("h2", {}, "Arguments"), params.length
        ? h("dl", {}, params.map(([name, value]) => [h("dt", {}, name), h("dd", {}, formatValue(value))]))
        : h("p", { class: "muted" }, "None")) : null,
      job.name ? h("p", { class: "muted" }, [
        `Priority ${job.priority}`, job.scope === "all" ? "runs on all members" : null,
        job.tries ? `${pluralize(job.tries, "attempt")} counted against the retry limit` : null,
        job.parent ? (job.scope === "all" ? "part of a broadcast" : "workflow step") : null,
        waitingFor(job),
      ].filter(Boolean).join(" · ")) : null,
    ];
  },
};
