// The durable steps, sleeps and messages on the screen of one job: a timeline, one page at a time.

import { badge, jobLink, screenUrl, stateStyle, table, timestamp } from "./components.js";
import { h } from "./dom.js";
import { formatCount, formatDuration, formatTime, pluralize } from "./format.js";
import { retryFromButton } from "./job-actions.js";
import { errorText } from "./job-list.js";

const nameOf = ({ name, key, kind }) => (key ? `${name}[${key}]` : name || kind);

function summary({ total, outcomes }) {
  const counts = Object.entries(outcomes).map(([outcome, count]) => `${formatCount(count)} ${outcome.replace("_", " ")}`);
  const missing = total - Object.values(outcomes).reduce((sum, count) => sum + count, 0);
  return `${pluralize(total, "call")}: ${[...counts, ...(missing ? [`${formatCount(missing)} not in the history`] : [])].join(", ")}`;
}

const OPEN_OUTCOMES = ["retrying", "sleeping", "waiting"];

// Return the [start, end] of each call in milliseconds, or null if its times are not known.
function spansOf(job, hasEarlier, now) {
  let previousEnd = hasEarlier ? NaN : Date.parse(job.attempts[0]?.started_at ?? job.started_at);
  return job.steps.map((step) => {
    const isOpen = OPEN_OUTCOMES.includes(step.outcome);
    const end = Date.parse(isOpen ? now : step.ended_at);
    let start = end - step.duration_ms;
    if (step.outcome === "sleeping") start = Date.parse(step.until) - step.duration_ms;
    // No start is saved for a message or a child, or for a step that waits for its next try.
    else if (isOpen || step.duration_ms === null) start = Number.isNaN(previousEnd) ? end : previousEnd;
    if (!isOpen) previousEnd = end;
    return Number.isNaN(start + end) ? null : [Math.min(start, end), end];
  });
}

// Return the column with a bar for each call, or no column if no call has times.
function timelineColumns(job, hasEarlier, now) {
  const spans = spansOf(job, hasEarlier, now);
  const times = spans.filter(Boolean).flat();
  if (!times.length) return [];
  const first = Math.min(...times);
  const lengthMs = Math.max(...times) - first;
  const bar = (step) => {
    const span = spans[job.steps.indexOf(step)];
    if (!span) return null;
    const [before, during] = [span[0] - first, span[1] - span[0]].map((ms) => ms / (lengthMs || 1));
    const label = `${formatTime(span[0], now)} to ${OPEN_OUTCOMES.includes(step.outcome) ? "now" : formatTime(span[1], now)}`;
    return h("span", { class: "span", role: "img", title: label }, h("span", { share: before }), h("i", { class: stateStyle(step.outcome), share: during }));
  };
  return [[`Timeline (${formatDuration(lengthMs)})`, bar, "timeline"]];
}

const detailsCell = (step, now) => [
  step.error ? errorText(step.error_message ? `${step.error}: ${step.error_message}` : step.error) : step.value === null ? null : h("span", { class: "params", title: step.value }, step.value),
  step.child_id ? jobLink(step.child_id, "Child job") : null,
  step.until && step.outcome !== "succeeded" ? h("small", { class: "muted" }, "until ", timestamp(step.until, now)) : null,
];

export function durableSteps({ job, step_counts: counts, now, visitor }, route) {
  if (!counts?.total) return null;
  const children = Object.entries(job.children).map(([stage, count]) => `${formatCount(count)} ${stage}`);
  const pageUrl = (before) => screenUrl(route.name, { ...route.query, before });
  return [
    h("div", { class: "title", key: "steps title" }, h("h2", {}, "Durable steps"), h("span", { class: "muted" }, summary(counts))),
    children.length ? h("p", { key: "children" }, `Child jobs: ${children.join(", ")}`) : null,
    counts.earlier || route.query.before ? h("p", { class: "pages", key: "steps pages" },
      counts.earlier ? h("a", { href: pageUrl(job.steps[0].number) }, "Earlier steps") : null,
      route.query.before ? h("a", { href: pageUrl(null) }, "Latest steps") : null) : null,
    table([
      ["Call", (step) => [h("span", { class: "muted" }, `${step.number} `), h("b", {}, nameOf(step))], "main"],
      ["Kind", (step) => (step.is_queued ? "queued message" : step.kind)],
      ["Outcome", (step) => badge(step.outcome)],
      ["Tries", (step) => step.tries || null, "number"],
      ["Duration", (step) => (step.duration_ms === null ? null : formatDuration(step.duration_ms)), "number"],
      ["Size", (step) => (step.size_bytes ? `${formatCount(step.size_bytes)}\u00a0B` : null), "number"],
      ...timelineColumns(job, counts.earlier > 0, now),
      ["Details", (step) => detailsCell(step, now), "wide"],
      ...(job.state === "dead" && visitor.may_act ? [["", (step) => retryFromButton(job, step), "actions"]] : []),
    ], job.steps, (step) => step.number, "Durable steps"),
  ];
}
