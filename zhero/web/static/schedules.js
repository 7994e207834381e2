// The Schedules screen: periodic tasks, and schedules that were created at runtime.

import { actionHandler, runAction } from "./actions.js";
import { get } from "./api.js";
import { argumentsCell, badge, button, emptyState, table, timeUntil, title, unreachableNote } from "./components.js";
import { confirmDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { formatDuration, formatTime } from "./format.js";

const ruleCell = (schedule) => [
  schedule.when ?? `every ${formatDuration(schedule.frequency_ms ?? schedule.frequency)}`,
  schedule.cron ? h("small", { class: "muted" }, schedule.tz) : null,
];
const dueCell = (iso, now) => [timeUntil(iso, now), h("small", { class: "muted" }, formatTime(iso, now))];
const enqueuedMessage = () => "A run was enqueued.";

function nextRunCell(task, now) {
  if (task.stopped) return badge("suspect", "stopped");
  if (task.due_in_ms === null) return badge("running");
  return dueCell(new Date(Date.parse(now) + task.due_in_ms).toISOString(), now);
}

const periodicTaskButtons = ({ name, stopped }) => [
  button("Run now", actionHandler("enqueue", { task: name }, enqueuedMessage)),
  stopped ? button("Start", actionHandler("start-task", { task: name }, () => `The schedule of ${name} was started.`))
    : button("Stop", actionHandler("stop-task", { task: name }, () => `The schedule of ${name} was stopped.`)),
];

const runtimeScheduleButtons = ({ name, paused }) => [
  button("Run now", actionHandler("run-plan", { name }, enqueuedMessage)),
  paused ? button("Resume", actionHandler("resume-plan", { name }, () => `${name} was resumed.`))
    : button("Pause", actionHandler("pause-plan", { name }, () => `${name} is paused.`)),
  button("Remove", () => confirmDialog(`Remove ${name}?`, "The schedule will enqueue no more jobs.", "Remove",
    () => runAction("remove-plan", { name }, () => `${name} was removed.`)), "danger"),
];

export const schedules = {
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
        ["Next run", (task) => nextRunCell(task, data.now), "wide"],
        ...actionColumn(periodicTaskButtons),
      ], data.tasks, (task) => task.name) : null,
      data.plans.length ? h("h2", {}, "Dynamic schedules") : null,
      data.plans.length ? table([
        ["Name", (schedule) => h("b", {}, schedule.name), "main"],
        ["Task", (schedule) => schedule.task],
        ["Arguments", argumentsCell, "wide"],
        ["Schedule", ruleCell, "wide"],
        ["Next run", (schedule) => (schedule.paused ? badge("suspect", "paused") : dueCell(schedule.next_at, data.now)), "wide"],
        ...actionColumn(runtimeScheduleButtons),
      ], data.plans, (schedule) => schedule.name) : null,
    ];
  },
};
