// Actions that change the cluster, and the notifications that report their results.

import { post } from "./api.js";
import { byId, h } from "./dom.js";
import { refresh } from "./polling.js";

// Run an action, report its result and refresh the screen. `describe` turns the result into a message.
export async function runAction(name, payload, describe) {
  const response = await post(name, payload);
  notify(describe(response.done));
  refresh();
}

// Return a click handler that calls `runAction`. It disables the button meanwhile, and reports errors too.
export const actionHandler = (name, payload, describe) => async (event) => {
  const button = event.currentTarget;
  button.disabled = true;
  try {
    await runAction(name, payload, describe);
  } catch (error) {
    notify(error.message, "bad");
  }
  button.disabled = false;
};

// Show a message for a few seconds. A message with a class name, such as an error, stays longer.
export function notify(text, className) {
  const message = h("p", { class: className }, text);
  byId("notifications").append(message);
  setTimeout(() => message.remove(), className ? 8000 : 4000);
}
