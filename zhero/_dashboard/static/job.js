// The detail screen of one job.

import { notify, runAction } from "./actions.js";
import { get } from "./api.js";
import { badge, button, jobLink, panel, progressBar, screenUrl, table, timestamp } from "./components.js";
import { formDialog, infoDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { durableSteps } from "./durable-steps.js";
import { elapsedMs, formatDuration, formatValue, pluralize, sentence } from "./format.js";
import { cancelButton, retryButtons, sendButton, wakeButton } from "./job-actions.js";
import { isWorkflow, jobName, reasonText, stateBadge, tagLinks } from "./job-list.js";

const SUSPENSIONS_SHOWN = 5;
const NO_STACK = "No response. A job that blocks the event loop keeps its node from responding. The node's log names that job.";
const MEMBER_COLUMNS = [
  ["Member", (job) => job.node ?? "–"],
  ["State", (job) => stateBadge(job)],
  ["Job", (job) => jobLink(job.id)],
  ["Error", (job) => job.error ?? "–"],
];

const textBlock = (text, className) => h("pre", { tabindex: "0", class: className }, text);

function copyButton(job) {
  if (!navigator.clipboard) return null; // Browsers provide the clipboard only over HTTPS and on localhost.
  return button("Copy as JSON", async () => {
    await navigator.clipboard.writeText(JSON.stringify(job, null, 2));
    notify("Copied.");
  });
}

async function showStack(job) {
  const { stack, silent } = await get("stack", { id: job.id });
  infoDialog(`Stack trace of ${job.name}`, textBlock(stack || (silent.length ? `No reply from ${silent.join(", ")}: frozen, unreachable, or its event loop is blocked.` : NO_STACK)));
}

function confirmRunAgain(job) {
  const openJob = ({ id, existed }) => {
    location.hash = screenUrl("job", { id });
    return existed ? "No new job was enqueued, because this duplicate already exists." : "A new job was enqueued.";
  };
  formDialog(`Run ${job.name} again?`, h("p", {}, "This enqueues a new job with the same arguments."), "Run again", "main",
    () => runAction("run-again", { id: job.id }, openJob));
}

function* actionButtons({ job, awaited, retry_obstacle: obstacle }) {
  if (job.stage === "running" && !isWorkflow(job) && job.node) yield button("Stack trace", () => showStack(job).catch((error) => notify(error.message, "bad")));
  yield wakeButton(job, "main");
  if (awaited?.length) yield sendButton(job.id, "main");
  // A failed job from the history has another `state`, and can only be run again.
  if (job.state === "dead" || job.stage === "held") {
    yield retryButtons(job, "main", obstacle);
  } else if (job.can_run_again) {
    yield button("Run again", () => confirmRunAgain(job), "main");
  } else if (job.name && !job.ended_at && job.stage !== "cancelled" && (!job.number || job.stage === "running")) {
    yield cancelButton(job, "danger");
  }
}

const definitions = (pairs) => h("dl", {}, pairs.filter(([, value]) => value).map(([term, value]) => [h("dt", {}, term), h("dd", {}, value)]));

function details(job, now) {
  const time = (iso, note) => iso && [timestamp(iso, now), note ? h("span", { class: "muted" }, ` ${note}`) : null];
  const link = (screen, query, text) => h("a", { class: "link", href: screenUrl(screen, query) }, text);
  return definitions([
    ["Task", isWorkflow(job) ? null : link("task", { name: job.name }, job.name)],
    ["Queue", job.queue_name],
    ["Tags", Object.keys(job.tags ?? {}).length && tagLinks(job)],
    ["Enqueued", time(job.enqueued_at)],
    ["Due", time(job.run_at)],
    ["Expires", time(job.expires_at)],
    ["Started", !isWorkflow(job) && time(job.started_at, `attempt ${job.attempt}${job.node ? ` on ${job.node}` : ""}`)],
    ["Finished", time(job.ended_at, job.started_at && `after ${formatDuration(elapsedMs(job.started_at, job.ended_at))}`)],
    ["Priority", job.priority],
    ["Retry limit", job.tries && !job.ended_at && !isWorkflow(job) && `${pluralize(job.tries, "attempt")} counted`],
    ["Broadcast", job.scope === "all" && (job.parent ? jobLink(job.parent) : "runs on all members")],
    ["Workflow", (isWorkflow(job) || (job.parent && job.scope !== "all")) && link("workflow", { id: job.id }, "Show the graph")],
    ["Enqueued by", job.enqueued_by && jobLink(job.enqueued_by)],
    ["Schedule", job.schedule && link("history", { schedule: job.schedule }, "Show all runs")],
  ]);
}

// A job that sleeps or continues in a loop has thousands of such attempts, so only the last ones are listed.
function attemptsPanel(attempts, now) {
  const earlier = ["suspended", "continued"].map((status) => attempts.filter((run) => run.status === status).slice(0, -SUSPENSIONS_SHOWN));
  const hidden = new Set(earlier.flat());
  return panel("Attempts",
    earlier.filter((runs) => runs.length).map((runs) => h("p", { class: "muted" }, `Not shown: ${pluralize(runs.length, `earlier ${runs[0].status} attempt`)}.`)),
    attempts.filter((run) => !hidden.has(run)).map((run) => attempt(run, run === attempts.at(-1), now)));
}

// Only the last attempt is expanded at first. An attempt that no worker has recorded may lack its node and its times.
function attempt(run, isLast, now) {
  const at = run.started_at ?? run.ended_at;
  return h("details", { class: "attempt", key: `attempt ${run.number}`, open: isLast },
    h("summary", {}, h("b", {}, `Attempt ${run.number}`), badge(run.status),
      run.duration_ms === null ? null : h("span", {}, formatDuration(run.duration_ms)),
      h("span", { class: "muted" }, run.node && `on ${run.node}`, run.node && at && ", ", at && timestamp(at, now)),
      run.reason || (run.error && !isLast) ? h("span", { class: "why" }, run.reason ?? run.error) : null),
    run.error ? h("p", { class: "error" }, run.error) : null,
    run.traceback ? textBlock(run.traceback) : null,
    run.log.length ? [h("h3", {}, "Log"), textBlock(run.log.join("\n"), "log")] : h("p", { class: "muted" }, "No log lines."));
}

function argumentsPanel(job) {
  const params = Object.entries(job.params);
  return panel("Arguments",
    params.length ? h("dl", {}, params.map(([name, value]) => [h("dt", {}, name), h("dd", {}, formatValue(value))])) : h("p", { class: "muted" }, "None"),
    job.is_truncated ? h("p", { class: "muted" }, "The history has only the beginning of long values.") : null);
}

function outputPanel(output) {
  if (!output?.text) return null;
  return panel("Output", output.is_cut ? h("p", { class: "muted" }, "Only the end of the output is shown.") : null, textBlock(output.text, "output"));
}

export const job = {
  readsHistory: () => true,
  async load(route) {
    const id = route.query.id ?? "";
    const data = await get("job", { id, before: route.query.before ?? "" });
    return { ...data, output: await get("output", { id }).catch(() => null) }; // The rest of the screen works without it.
  },
  draw(data, route) {
    const { job, now } = data;
    const attempts = job.attempts ?? [];
    const isErrorInAttempts = attempts.at(-1)?.error === job.error;
    return [
      h("div", { class: "title" }, h("h1", {}, jobName(job) ?? "Job"), stateBadge(job),
        h("span", { class: "buttons" }, data.visitor.may_act ? [...actionButtons(data)] : null, copyButton(job))),
      h("p", { class: "muted" }, h("code", { class: "full-id" }, job.id)),
      data.silent?.length ? h("p", { class: "note wait" }, `No reply from ${data.silent.join(", ")}: the job's state may be out of date.`) : null,
      data.cleanup ? panel("Cleanup job", h("p", {}, sentence(data.cleanup))) : null,
      data.stopping ? panel("Why it is still running", h("p", {}, sentence(data.stopping))) : null,
      [data.removal, data.retry_obstacle, data.member_retries].filter(Boolean).map((note) => h("p", { class: "note wait" }, sentence(note))),
      job.reason ? panel(job.stage === "cancelled" ? "Why it was cancelled" : "Why it is waiting", h("p", {}, reasonText(job.reason, now))) : null,
      job.error ? panel("Error", h("p", { class: "error" }, job.error), job.traceback && !isErrorInAttempts ? textBlock(job.traceback) : null) : null,
      job.stage === "succeeded" ? panel("Result", data.missing_result ? h("p", { class: "muted" }, sentence(data.missing_result)) : textBlock(formatValue(job.result))) : null,
      outputPanel(data.output),
      job.progress ? panel("Progress", progressBar(job.progress)) : null,
      job.name ? h("div", { class: "halves", key: "details" }, argumentsPanel(job), panel("Details", details(job, now))) : null,
      data.members?.length ? table(MEMBER_COLUMNS, data.members, (member) => member.id, "Members") : null,
      durableSteps(data, route),
      attempts.length ? attemptsPanel(attempts, now) : null,
    ];
  },
};
