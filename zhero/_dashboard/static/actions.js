// Actions that change the cluster, and the notifications that report their results.

import { post } from "./api.js";
import { byId, h } from "./dom.js";
import { sentence } from "./format.js";
import { refresh } from "./polling.js";

// Run an action, report its result and refresh the screen. `describe` turns the result into a message.
export async function runAction(name, payload, describe) {
  const response = await post(`api/${name}`, payload);
  notify(describe(response.done));
  if (response.note) notify(sentence(response.note), "bad");
  refresh();
}

// Return a click handler that calls `runAction`. It ignores further clicks meanwhile, and reports errors too.
export const actionHandler = (name, payload, describe) => async (event) => {
  const button = event.currentTarget;
  // The second click of a double click could hit the row that has moved up. `disabled` would drop the focus.
  if (event.detail > 1 || button.isBusy) return;
  button.isBusy = true;
  try {
    await runAction(name, payload, describe);
  } catch (error) {
    notify(error.message, "bad");
  }
  button.isBusy = false;
};

// Show a message for a few seconds. A message with a class name, such as an error, stays longer.
export function notify(text, className) {
  const message = h("p", { class: className }, text);
  byId("notifications").append(message);
  setTimeout(() => message.remove(), className ? 8000 : 4000);
}
