// The dialog that cancels all waiting jobs that match a filter.
//
// The server selects the jobs once, and the page sends their ids back in parts. So only the counted jobs are cancelled,
// and no request is long or depends on the process that has served the previous one.

import { notify } from "./actions.js";
import { get, post } from "./api.js";
import { unreachableNote, usageBar } from "./components.js";
import { formDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { formatCount, formatTime, pluralize } from "./format.js";
import { refresh } from "./polling.js";

const PART_COUNT = 500;
const SELECTION_TIMEOUT_MS = 300_000;

let isSelecting = false;

export async function confirmCancelAll({ stage, task = "", text = "", queue = "" }, tabLabel) {
  if (isSelecting) return;
  isSelecting = true;
  const slowNotice = setTimeout(() => notify("Counting the jobs…"), 500);
  try {
    const selection = await get("waiting-ids", { stage, task, text, queue }, SELECTION_TIMEOUT_MS);
    const filters = Object.entries({ task, text, queue }).filter(([, value]) => value).map(([name, value]) => `${name}: ${value}`);
    if (selection.ids.length) showDialog(selection, [tabLabel, ...filters].join(" · "));
    else notify(`None of these jobs can be cancelled together.${silentText(selection)}`, "bad");
  } catch (error) {
    notify(error.message, "bad");
  }
  clearTimeout(slowNotice);
  isSelecting = false;
}

const silentText = ({ silent }) => (silent.length ? ` No reply from ${silent.join(", ")}, which may have more.` : "");

function showDialog(selection, scope) {
  const { ids, last_at: lastAt, now } = selection;
  const progress = h("p", { class: "progress", role: "status" });
  let [handled, cancelled] = [0, 0]; // After an error, submitting again continues from here.
  const cancelParts = async (form) => {
    while (handled < ids.length && form.isConnected) { // Closing the dialog stops after the current part.
      progress.replaceChildren(usageBar(handled, ids.length, "jobs handled"));
      const part = ids.slice(handled, handled + PART_COUNT);
      cancelled += (await post("api/cancel-waiting", { ids: part })).done;
      handled += part.length;
    }
    const spared = handled > cancelled ? ` ${formatCount(handled - cancelled)} no longer waited.` : "";
    const stopped = handled < ids.length ? ` Stopped with ${formatCount(ids.length - handled)} left.` : "";
    notify(`${pluralize(cancelled, "job")} cancelled.${spared}${stopped}${silentText(selection)}`, selection.silent.length ? "bad" : undefined);
    refresh();
  };
  formDialog(`Cancel ${pluralize(ids.length, "job")}?`, [
    h("p", {}, h("b", {}, scope)),
    h("p", {}, `This cancels the jobs that were enqueued until ${formatTime(lastAt, now)}, and cannot be undone. `,
      "Later jobs, jobs that a worker has received, held jobs and periodic tasks are not affected."),
    unreachableNote(selection),
    progress,
  ], "Cancel jobs", "danger", cancelParts, "Close");
}
