// The durable steps, sleeps and messages on the screen of one job, one page at a time.

import { badge, screenUrl, table, timestamp } from "./components.js";
import { h } from "./dom.js";
import { formatCount, formatDuration, pluralize } from "./format.js";

const nameOf = ({ name, key }) => (key ? `${name}[${key}]` : name || "–");

function summary({ total, outcomes }) {
  const counts = Object.entries(outcomes).map(([outcome, count]) => `${formatCount(count)} ${outcome.replace("_", " ")}`);
  const missing = total - Object.values(outcomes).reduce((sum, count) => sum + count, 0);
  return `${pluralize(total, "call")}: ${[...counts, ...(missing ? [`${formatCount(missing)} not in the history`] : [])].join(", ")}`;
}

export function durableSteps({ job, step_counts: counts, now }, route) {
  if (!counts?.total) return null;
  const pageUrl = (before) => screenUrl(route.name, { ...route.query, before });
  return [
    h("div", { class: "title", key: "steps title" }, h("h2", {}, "Steps"), h("span", { class: "muted" }, summary(counts))),
    counts.earlier || route.query.before ? h("p", { class: "pages", key: "steps pages" },
      counts.earlier ? h("a", { href: pageUrl(job.steps[0].number) }, "Earlier steps") : null,
      route.query.before ? h("a", { href: pageUrl(null) }, "Latest steps") : null) : null,
    table([
      ["#", (step) => step.number, "number"],
      ["Name", nameOf, "wide"],
      ["Kind", (step) => step.kind],
      ["Outcome", (step) => [badge(step.outcome), step.error ? ` ${step.error}` : null]],
      ["Tries", (step) => step.tries || "–", "number"],
      ["Duration", (step) => (step.duration_ms === null ? "–" : formatDuration(step.duration_ms)), "number"],
      ["Size", (step) => (step.size_bytes ? `${formatCount(step.size_bytes)}\u00a0B` : "–"), "number"],
      ["Until", (step) => (step.until ? timestamp(step.until, now) : "–")],
    ], job.steps, (step) => step.number, "Steps"),
  ];
}
