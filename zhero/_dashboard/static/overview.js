// The Overview and Members screens.

import { get } from "./api.js";
import { badge, emptyState, pill, table, tile, timeAgo, title, unreachableNote, usageBar } from "./components.js";
import { h } from "./dom.js";
import { formatCount, formatDuration, formatRate, formatTime, pluralize } from "./format.js";
import { timeCell } from "./job-list.js";
import { charts, loadTimeline, periodTabs, slowerNotes } from "./timeline.js";

const RATE_WINDOW_MS = 5000;
const SAMPLE_MAX_AGE_MS = 30_000;
const NOTED_DEATHS = 3;
let samples = []; // Recent values of the success counter, as {route, atMs, succeeded}.

// Record a sample, and return the successful jobs per second, or null if there are too few samples.
function updateThroughput({ now, totals: { succeeded } }, route) {
  const atMs = Date.parse(now);
  // Each visit has its own route. The total decreases only if counters are lost, as in a restart of all nodes.
  samples = samples.filter((sample) => sample.route === route && sample.succeeded <= succeeded && sample.atMs < atMs);
  // A busy cluster is polled less often than once in the window, so the newest sample stays longer.
  samples = samples.filter((sample) => atMs - sample.atMs <= (sample === samples.at(-1) ? SAMPLE_MAX_AGE_MS : RATE_WINDOW_MS));
  samples.push({ route, atMs, succeeded });
  return samples.length > 1 ? (succeeded - samples[0].succeeded) / ((atMs - samples[0].atMs) / 1000) : null;
}

// A hidden tab does not poll, so its samples would average over the time in which it was hidden.
document.addEventListener("visibilitychange", () => { samples = []; });

// Return the screen that has the details of a problem.
function problemLink({ kind, subject }) {
  if (kind === "missing_task") return `#/jobs?task=${encodeURIComponent(subject)}`;
  return { held_jobs: "#/jobs", unserved_queue: "#/queues", mixed_definitions: "#/tasks", lagging_node: "#/running" }[kind] ?? "#/members";
}

// Yield [class name, text, link] for each condition that needs attention.
function* warnings(data) {
  for (const problem of data.problems) yield [problem.severity === "error" ? "bad" : "wait", problem.text, problemLink(problem)];
  for (const { node, at } of data.deaths.slice(-NOTED_DEATHS)) yield ["wait", [`${node} died `, timeAgo(at, data.now), `, at ${formatTime(at, data.now)}.`], "#/members"];
  if (data.deaths.length > NOTED_DEATHS) yield ["wait", `${pluralize(data.deaths.length - NOTED_DEATHS, "more member")} died earlier.`, "#/members"];
  for (const pause of data.pauses) yield ["wait", `${pause} is paused: its jobs wait.`, "#/tasks"];
  for (const pause of data.scoped_pauses) yield ["wait", `${pause} is paused: its jobs wait.`, "#/jobs"];
  for (const queue of data.paused_queues) yield ["wait", `The queue ${queue} is paused: its jobs wait.`, "#/queues"];
}

const nameCell = (member) => [
  h("b", {}, member.name),
  member.owner ? h("span", { class: "pill", title: "The elected leader, which manages the schedules and the limits" }, "owner") : null,
];

const loadCell = (member) => usageBar(member.busy, member.slots, "Slots in use / worker slots");

// Return a badge if the member is lagging or has no majority, and otherwise null.
const problemBadge = (member) => (member.lagging ? pill("wait", "lagging") : member.fenced ? pill("bad", "no majority") : null);

function outboxTile({ name, rows, oldest_ms: oldestMs }) {
  const detail = rows === null ? "unknown" : rows ? `oldest ${formatDuration(oldestMs)}` : "empty";
  return tile(name === "default" ? "Outbox" : `Outbox ${name}`, rows === null ? "–" : formatCount(rows), detail);
}

export const overview = {
  async load(route) {
    const [data, timeline] = await Promise.all([get("overview", { minutes: "no" }), loadTimeline(route)]);
    return [data, timeline, updateThroughput(data, route)];
  },
  counts: ([data]) => data,
  readsHistory: () => true,
  draw([data, timeline, throughput], route) {
    const active = data.members.filter((member) => member.standing === "alive" || member.standing === "suspect");
    const slots = active.reduce((sum, member) => sum + member.slots, 0);
    const busy = active.reduce((sum, member) => sum + member.busy, 0);
    const { running, waiting, scheduled, retrying, suspended, held, failed } = data.stages;
    return [
      title("Overview", h("span", { class: "muted" }, data.cluster)),
      [...warnings(data)].map(([className, text, href]) => h("a", { class: `note ${className}`, href }, text)),
      slowerNotes(timeline, route),
      h("div", { class: "tiles", key: "tiles" },
        tile("Jobs per second", formatRate(throughput), `${formatCount(data.totals.succeeded)} succeeded${data.totals.expired ? `, ${formatCount(data.totals.expired)} expired` : ""}`),
        tile("Running", formatCount(running), `in ${formatCount(busy)} of ${pluralize(slots, "slot")}`, "#/running"),
        tile("Waiting", formatCount(waiting), held ? `and ${formatCount(held)} held` : data.waits_ms > 1000 ? `oldest ${formatDuration(data.waits_ms)}` : "", "#/jobs"),
        tile("Scheduled", formatCount(scheduled), suspended ? `and ${formatCount(suspended)} suspended` : "", "#/jobs?stage=scheduled"),
        tile("Retrying", formatCount(retrying), "", "#/jobs?stage=retrying"),
        tile("Failed", formatCount(failed), failed ? "needs attention" : "none", "#/failed", failed ? "bad" : ""),
        data.outboxes.map(outboxTile)),
      periodTabs(route),
      charts(timeline),
      h("h2", {}, "Members"),
      table([
        ["Name", nameCell, "main"],
        ["State", (member) => problemBadge(member) ?? (member.answered ? badge(member.standing) : pill("wait", "no reply"))],
        ["Load", loadCell],
      ], active, (member) => member.id),
    ];
  },
};

export const members = {
  load: () => get("members"),
  draw(data) {
    if (!data.members.length) return [title("Members"), emptyState("No members", "Start a node with zhero run.")];
    const aliveCount = data.members.filter((member) => member.standing === "alive").length;
    return [
      title("Members", h("span", { class: "muted" }, `${pluralize(aliveCount, "member")} alive`)),
      unreachableNote(data),
      table([
        ["Name", nameCell, "main"],
        ["State", (member) => problemBadge(member) ?? badge(member.standing)],
        ["Load", loadCell],
        ["Queues", (member) => Object.entries(member.queues).map(([name, slots]) => `${name === "*" ? "any" : name}: ${slots}`).join(", ") || "–"],
        ["Tasks", (member) => formatCount(member.tasks), "number"],
        ["Under-replicated", (member) => formatCount(member.degraded), "number"],
        ["Last seen", (member) => (member.silent_ms ? `${formatDuration(member.silent_ms)} ago` : "now"), "number"],
        ["Address", (member) => h("code", {}, member.endpoint.replace("tcp://", ""))],
        ["PID", (member) => member.pid, "number"],
        ["Version", (member) => member.version],
      ], data.members, (member) => member.id),
      data.deaths.length ? [h("h2", {}, "Died in the last 24 hours"), table([
        ["Name", (death) => h("b", {}, death.node), "main"],
        ["State", () => badge("dead")],
        ["Died", (death) => timeCell(death.at, data.now), "number"],
        ["History", (death) => (death.is_history_missing ? pill("wait", "missing") : "kept")],
        ["Address", (death) => h("code", {}, death.endpoint.replace("tcp://", ""))],
        ["PID", (death) => death.pid, "number"],
      ], data.deaths.toReversed(), (death) => `${death.endpoint} ${death.pid}`, "Dead members")] : null,
    ];
  },
};
