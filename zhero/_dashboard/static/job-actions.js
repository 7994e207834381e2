// The buttons that act on one job. The lists, the job's screen and the workflow's screen share them.

import { actionHandler, notify, runAction } from "./actions.js";
import { get } from "./api.js";
import { button } from "./components.js";
import { confirmDialog, field, formDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { formatArguments } from "./format.js";
import { isWorkflow, jobName } from "./job-list.js";

const SCHEDULE_TASK = "runPlan";
const HIDDEN = "(hidden)";
const NO_LONGER_FAILED = "The job is no longer in the list of failed jobs.";
const NOT_RETRIED = "Nothing was retried.";
const JOB_CANCELLED = "Cancellation requested. The job will not start again, but a run in a thread may still succeed within its timeout.";
const WORKFLOW_CANCELLED = "The workflow was cancelled. Only its cleanup steps can still start, and a step that runs in a thread may still succeed.";

export const cancelButton = (job, className) => button("Cancel", actionHandler("cancel", { ids: [job.id] }, (cancelled) => {
  if (isWorkflow(job)) return cancelled ? WORKFLOW_CANCELLED : "The workflow has already finished.";
  return cancelled ? JOB_CANCELLED : "The job has already finished.";
}), className);

// The next run of a periodic task, which has a number but no attempt, and a dynamic schedule keep their times.
export const wakeButton = (job, className) => (job.name !== SCHEDULE_TASK && (job.stage === "retrying" || (job.stage === "scheduled" && !job.number))
  ? button("Run now", actionHandler("wake", { id: job.id }, (woken) => (woken ? "The job is due now." : "The job is no longer scheduled or retrying.")), className)
  : null);

export const confirmDiscardJob = (job, describe) => confirmDialog(isWorkflow(job) ? `Discard the workflow ${job.params.flow || job.id}?` : `Discard this job of ${jobName(job)}?`,
  [h("code", {}, job.id), h("br"), ...(isWorkflow(job) ? ["The workflow and its steps are deleted permanently."]
    : [[...formatArguments(job.params)].slice(0, 300).join(""), h("br"), "The job is deleted permanently."])], "Discard",
  () => runAction("discard", { ids: [job.id] }, describe));

// Return the buttons that decide about a failed or held job. With an `obstacle`, it can only be discarded.
export function retryButtons(job, className, obstacle) {
  const retry = ["retry", { ids: [job.id] }, (count) => (count ? "The job will run again." : NOT_RETRIED)];
  const confirmRetry = () => confirmDialog(`Retry this job of ${jobName(job)}?`,
    "The job may already have run on a missing node, so it could run twice.", "Retry", () => runAction(...retry));
  return [
    obstacle ? null : button("Retry", job.stage === "held" ? confirmRetry : actionHandler(...retry), className),
    button("Discard", () => confirmDiscardJob(job, (count) => (count ? "The job was discarded." : NO_LONGER_FAILED)), "danger"),
  ];
}

export const retryFromButton = (job, step) => button("Retry from here", () => confirmDialog(`Retry this job of ${jobName(job)} from call ${step.number}?`,
  "The job forgets this call and all later ones, and makes them again. Their effects can therefore happen twice.", "Retry",
  () => runAction("retry", { ids: [job.id], from_step: step.number }, (count) => (count ? "The job will run again." : NOT_RETRIED))));

// The key of each queued message whose Send has failed. A repeated Send has the same key, so it delivers only once.
const unconfirmedKeys = new Map();

async function openSendDialog(id) {
  const { awaited = [] } = await get("job", { id });
  if (!awaited.length) throw new Error("The job no longer waits for a message.");
  const send = async ({ elements }) => {
    const { name, key, is_queued: isQueued } = awaited[elements.message.selectedIndex];
    const payload = { id, name, key: key.includes(HIDDEN) ? elements.key.value : key, value: elements.value.value };
    if (key && !payload.key) throw new Error("The key of this message is sensitive, so you must enter it.");
    const message = JSON.stringify(payload);
    if (isQueued) {
      if (!unconfirmedKeys.has(message)) unconfirmedKeys.set(message, crypto.getRandomValues(new Uint32Array(4)).join("-"));
      payload.key = unconfirmedKeys.get(message);
    }
    await runAction("send", payload, (isSent) => (isSent ? `${name} was sent.` : `Nothing was sent: the job already has ${isQueued ? "this message" : name}.`));
    unconfirmedKeys.delete(message);
  };
  formDialog("Send a message", h("div", {},
    h("label", { class: "field" }, h("span", {}, "Message"),
      h("select", { name: "message" }, awaited.map(({ name, key }) => h("option", {}, key ? `${name}[${key}]` : name)))),
    awaited.some(({ key }) => key.includes(HIDDEN)) ? field("key", "Key", `in place of a key with ${HIDDEN}`) : null,
    field("value", "Value", "such as true, 7, a text or JSON", { autofocus: true }),
    h("p", { class: "muted" }, "A message cannot be changed after it is sent.")), "Send", "main", send);
}

export const sendButton = (id, className) => button("Send", () => openSendDialog(id).catch((error) => notify(error.message, "bad")), className);
