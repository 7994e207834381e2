// The buttons and the dialog that pause and resume a task, a queue or the jobs with some tags.

import { actionHandler, runAction } from "./actions.js";
import { button, timeUntil } from "./components.js";
import { field, formDialog } from "./dialogs.js";
import { h } from "./dom.js";

export function openPauseDialog(target, name) {
  const content = h("div", {},
    h("p", {}, "New jobs are accepted but do not start. Running jobs continue."),
    field("minutes", "Minutes", "leave empty to pause until resumed", { type: "number", min: 1, inputmode: "numeric" }));
  const describe = (unreachable) => (unreachable.length ? `Paused, but no reply from ${unreachable.join(", ")}` : `${name} is paused.`);
  formDialog(`Pause ${name}?`, content, "Pause", "main", (form) =>
    runAction("pause", { ...target, minutes: Number(form.elements.minutes.value) || null }, describe));
}

// Show a pause that belongs to no whole task or queue.
export const pauseNote = ({ rule, until }, { now, visitor }) => h("p", { class: "note wait", key: rule },
  `${rule} is paused`, until ? [", and resumes ", timeUntil(until, now)] : null, ". ",
  visitor.may_act ? button("Resume", actionHandler("resume", { rule }, () => `${rule} was resumed.`)) : null);

// `target` is {task} or {queue}.
export const pauseButton = (target, name, isPaused) => (isPaused
  ? button("Resume", actionHandler("resume", target, () => `${name} was resumed.`))
  : button("Pause", () => openPauseDialog(target, name)));
