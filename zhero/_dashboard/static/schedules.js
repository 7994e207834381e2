// The Schedules screen: periodic tasks, and dynamic schedules.

import { actionHandler, runAction } from "./actions.js";
import { get } from "./api.js";
import { argumentsCell, badge, button, emptyState, screenUrl, table, timeAgo, timeUntil, title, unreachableNote } from "./components.js";
import { confirmDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { formatDuration, formatTime } from "./format.js";

const ruleCell = (schedule) => [
  schedule.when ?? `every ${formatDuration(schedule.frequency_ms ?? schedule.frequency)}`,
  schedule.cron ? h("small", { class: "muted" }, schedule.tz) : null,
];
// A cron schedule shows its times in its own time zone, so that they agree with its rule.
const dueCell = (iso, now, zone) => [timeUntil(iso, now), h("small", { class: "muted" }, formatTimeIn(zone, iso, now))];
const enqueuedMessage = () => "A run was enqueued.";

function nextRunCell(schedule, now) {
  if (schedule.state) return badge(schedule.state);
  return dueCell(schedule.next_at ?? new Date(Date.parse(now) + schedule.due_in_ms).toISOString(), now, schedule.tz);
}

function formatTimeIn(zone, iso, now) {
  try {
    return formatTime(iso, now, zone ?? undefined);
  } catch { // The browser does not know the zone.
    return formatTime(iso, now);
  }
}

const lastRunCell = ({ last_run: run, tz }, now) => (run ? [
  h("a", { href: screenUrl("job", { id: run.id }), title: run.error }, badge(run.stage), " ", timeAgo(run.ended_at, now)),
  h("small", { class: "muted" }, formatTimeIn(tz, run.ended_at, now)),
] : "–");

const periodicTaskButtons = ({ name, stopped }) => [
  button("Run now", actionHandler("enqueue", { task: name }, enqueuedMessage)),
  stopped ? button("Start", actionHandler("start-task", { task: name }, () => `The schedule of ${name} was started.`))
    : button("Stop", actionHandler("stop-task", { task: name }, () => `The schedule of ${name} was stopped.`)),
];

const dynamicScheduleButtons = ({ name, paused }) => [
  button("Run now", actionHandler("run-plan", { name }, enqueuedMessage)),
  paused ? button("Resume", actionHandler("resume-plan", { name }, () => `${name} was resumed.`))
    : button("Pause", actionHandler("pause-plan", { name }, () => `${name} is paused.`)),
  button("Remove", () => confirmDialog(`Remove ${name}?`, "The schedule will enqueue no more jobs.", "Remove",
    () => runAction("remove-plan", { name }, () => `${name} was removed.`)), "danger"),
];

export const schedules = {
  readsHistory: () => true,
  load: () => get("schedules"),
  draw(data) {
    const actionColumn = (buttons) => (data.visitor.may_act ? [["", buttons, "actions"]] : []);
    if (!data.tasks.length && !data.plans.length) {
      return [title("Schedules"), unreachableNote(data), emptyState(
        "No schedules", "To schedule a task, give it ", h("code", {}, 'cron="0 9 * * mon-fri"'), " or a ", h("code", {}, "frequency"), ".")];
    }
    return [
      title("Schedules"),
      unreachableNote(data),
      data.tasks.length ? table([
        ["Task", (task) => h("b", {}, task.name), "main"],
        ["Schedule", ruleCell, "wide"],
        ["Last run", (task) => lastRunCell(task, data.now), "wide"],
        ["Next run", (task) => nextRunCell(task, data.now), "wide"],
        ...actionColumn(periodicTaskButtons),
      ], data.tasks, (task) => task.name, "Periodic tasks") : null,
      data.plans.length ? h("h2", {}, "Dynamic schedules") : null,
      data.plans.length ? table([
        ["Name", (schedule) => h("b", {}, schedule.name), "main"],
        ["Task", (schedule) => schedule.task],
        ["Arguments", argumentsCell, "wide"],
        ["Schedule", ruleCell, "wide"],
        ["Last run", (schedule) => lastRunCell(schedule, data.now), "wide"],
        ["Next run", (schedule) => nextRunCell(schedule, data.now), "wide"],
        ...actionColumn(dynamicScheduleButtons),
      ], data.plans, (schedule) => schedule.name, "Dynamic schedules") : null,
    ];
  },
};
