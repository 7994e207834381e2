// Charts of throughput, failures, run time and wait time, and the choice of their period.

import { getRecent } from "./api.js";
import { timeChart } from "./chart.js";
import { screenUrl, tabs } from "./components.js";
import { h } from "./dom.js";
import { formatCount, formatDuration, formatRate, formatTime } from "./format.js";

const PERIODS = [["15m", "15 min"], ["1h", "1 hour"], ["6h", "6 hours"], ["24h", "24 hours"], ["7d", "7 days"]];
// The finest bucket is a minute, so the charts need fewer updates than the rest of a screen.
const MAX_AGE_MS = 5000;

const periodOf = (route) => route.query.period ?? "1h";

// Load the series of one task, or without `task`, those of all tasks together and a summary of each task.
export const loadTimeline = (route, task = "") => getRecent("timeline", { task, period: periodOf(route) }, MAX_AGE_MS);
export const periodTabs = (route) => tabs("Period", route, "period", periodOf(route), PERIODS);
export const taskUrl = (name, route) => screenUrl("task", { name, period: route.query.period });

export const describeChange = ({ percentile, before_ms, after_ms }) => `${percentile} ${formatDuration(before_ms)} → ${formatDuration(after_ms)}`;

// Return a note for each of the tasks that have slowed down most.
export function slowerNotes(timeline, route) {
  const slower = Object.entries(timeline.tasks).filter(([, task]) => task.slowdown);
  return slower.sort(([, a], [, b]) => b.slowdown.ratio - a.slowdown.ratio).slice(0, 3).map(([name, { slowdown }]) =>
    h("a", { class: "note wait", href: taskUrl(name, route) },
      h("b", {}, name), ` got ${formatRate(slowdown.ratio)} times slower at ${formatTime(slowdown.since, timeline.now)}: ${describeChange(slowdown)}.`));
}

export function charts(timeline) {
  const { now, series, summary } = timeline;
  const unit = timeline.step_ms === 60_000 ? "minute" : "hour";
  const chart = (heading, kind, columns) => timeChart({
    heading, kind, now, axis: timeline, format: kind === "bars" ? formatCount : formatDuration,
    series: columns.map(([name, label, color]) => ({ label, color, values: series[name], overall: summary[name] })),
  });
  return h("div", { class: "charts", key: "charts" },
    chart(`Jobs per ${unit}`, "bars", [["succeeded", "succeeded", "accent"], ["failed", "failed", "bad"]]),
    chart("Run time", "lines", [["p50_ms", "p50", "accent"], ["p95_ms", "p95", "tail"]]),
    chart(`Failures per ${unit}`, "bars", [["failed", "failed", "bad"], ["retried", "retried", "neutral"]]),
    chart("Wait time", "lines", [["wait_p50_ms", "p50", "accent"], ["wait_p95_ms", "p95", "tail"]]));
}
