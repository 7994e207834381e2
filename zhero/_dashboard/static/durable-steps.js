// The durable steps, sleeps and messages on the screen of one job: a timeline, one page at a time.

import { argumentsCell, badge, screenUrl, stateStyle, table, timestamp } from "./components.js";
import { h } from "./dom.js";
import { outcomeCell } from "./finished.js";
import { formatCount, formatDuration, formatTime, pluralize } from "./format.js";
import { retryFromButton } from "./job-actions.js";
import { errorText } from "./job-list.js";

const nameOf = ({ name, key, kind }) => (key ? `${name}[${key}]` : name || kind);

function summary({ total, outcomes }) {
  const counts = Object.entries(outcomes).map(([outcome, count]) => `${formatCount(count)} ${outcome.replace("_", " ")}`);
  const missing = total - Object.values(outcomes).reduce((sum, count) => sum + count, 0);
  return `${pluralize(total, "call")}: ${[...counts, ...(missing ? [`${formatCount(missing)} not in the history`] : [])].join(", ")}`;
}

// A call of a child job shows the state of that job, if it is known.
const stateOf = (step) => step.child?.stage ?? step.outcome;
const isOpen = (step) => ["retrying", "sleeping", "waiting"].includes(step.outcome);

// Return the [start, end] of a child's last run, or null if the child has not started or waits for its next run.
function spanOfChild(child, now) {
  const span = [child?.started_at, child?.stage === "running" ? now : child?.ended_at].map(Date.parse);
  return span.some(Number.isNaN) ? null : [Math.min(...span), span[1]];
}

function durationMs(step, now) {
  const span = spanOfChild(step.child, now);
  return span ? span[1] - span[0] : step.duration_ms;
}

// Return the [start, end] of each call in milliseconds, or null if its times are not known.
function spansOf(job, steps, hasEarlier, now) {
  let previousEnd = hasEarlier ? NaN : Date.parse(job.attempts[0]?.started_at ?? job.started_at);
  return steps.map((step) => {
    const end = Date.parse(isOpen(step) ? now : step.ended_at);
    let start = end - step.duration_ms;
    if (step.outcome === "sleeping") start = Date.parse(step.until) - step.duration_ms;
    // No start is saved for a message, or for a step that waits for its next try.
    else if (isOpen(step) || step.duration_ms === null) start = Number.isNaN(previousEnd) ? end : previousEnd;
    if (!isOpen(step)) previousEnd = end;
    if (step.kind === "child") return spanOfChild(step.child, now);
    return Number.isNaN(start + end) ? null : [Math.min(start, end), end];
  });
}

// Return the column with a bar for each call, or no column if no call has times.
function timelineColumns(job, steps, hasEarlier, now) {
  const spans = spansOf(job, steps, hasEarlier, now);
  const times = spans.filter(Boolean).flat();
  if (!times.length) return [];
  const first = Math.min(...times);
  const lengthMs = Math.max(...times) - first;
  const bar = (step) => {
    const span = spans[steps.indexOf(step)];
    if (!span) return null;
    const [before, during] = [span[0] - first, span[1] - span[0]].map((ms) => ms / (lengthMs || 1));
    const label = `${formatTime(span[0], now)} to ${isOpen(step) ? "now" : formatTime(span[1], now)}`;
    return h("span", { class: "span", role: "img", title: label }, h("span", { share: before }), h("i", { class: stateStyle(stateOf(step)), share: during }));
  };
  return [[`Timeline (${formatDuration(lengthMs)})`, bar, "timeline"]];
}

function savedOutcome({ error, error_message: message, value }) {
  if (error) return errorText(message ? `${error}: ${message}` : error);
  return value === null ? null : h("span", { class: "params", title: value }, value);
}

const detailsCell = (step, now) => [
  step.child ? outcomeCell(step.child) : savedOutcome(step),
  step.until && step.outcome !== "succeeded" ? h("small", { class: "muted" }, "until ", timestamp(step.until, now)) : null,
];

const kindCell = (step) => (step.child_id ? h("a", { class: "link", href: screenUrl("job", { id: step.child_id }) }, "Child job") : step.is_queued ? "queued message" : step.kind);

export function durableSteps({ job, step_counts: counts, child_jobs: childJobs, now, visitor }, route) {
  if (!counts?.total) return null;
  const children = Object.entries(job.children).map(([stage, count]) => `${formatCount(count)} ${stage}`);
  const steps = job.steps.map((step) => ({ ...step, child: childJobs[step.number] }));
  const pageUrl = (before) => screenUrl(route.name, { ...route.query, before });
  return [
    h("div", { class: "title", key: "steps title" }, h("h2", {}, "Durable steps"), h("span", { class: "muted" }, summary(counts))),
    children.length && steps.some((step) => step.kind !== "child") ? h("p", { key: "children" }, `Child jobs: ${children.join(", ")}`) : null,
    counts.earlier || route.query.before ? h("p", { class: "pages", key: "steps pages" },
      counts.earlier ? h("a", { href: pageUrl(job.steps[0].number) }, "Earlier steps") : null,
      route.query.before ? h("a", { href: pageUrl(null) }, "Latest steps") : null) : null,
    table([
      ["Call", (step) => [h("span", { class: "muted" }, `${step.number} `), h("b", {}, nameOf(step)), step.child ? argumentsCell(step.child) : null], "main"],
      ["Kind", kindCell, "kind"],
      ["Outcome", (step) => badge(stateOf(step))],
      ["Tries", (step) => step.tries || step.child?.attempt || null, "number"],
      ["Duration", (step) => (durationMs(step, now) === null ? null : formatDuration(durationMs(step, now))), "number"],
      ["Size", (step) => (step.size_bytes ? `${formatCount(step.size_bytes)}\u00a0B` : null), "number"],
      ...timelineColumns(job, steps, counts.earlier > 0, now),
      ["Details", (step) => detailsCell(step, now), "wide"],
      ...(job.state === "dead" && visitor.may_act ? [["", (step) => retryFromButton(job, step), "actions"]] : []),
    ], steps, (step) => step.number, "Durable steps"),
  ];
}
