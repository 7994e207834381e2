// Modal dialogs. They use the native <dialog> element, so the browser handles focus and the Escape key.

import { h } from "./dom.js";

function openModal(dialog) {
  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
}

// Show a form. `onSubmit` receives the form and may be async. If it throws, the dialog shows the error and stays open.
export function formDialog(heading, content, submitLabel, submitClass, onSubmit, closeLabel = "Cancel") {
  const errorNote = h("p", { class: "note bad", role: "alert", hidden: true });
  const submit = h("button", { class: submitClass ?? "main" }, submitLabel);
  const dialog = h("dialog", { "aria-label": heading }, h("form", {
    onsubmit: async (event) => {
      event.preventDefault();
      submit.disabled = true;
      try {
        await onSubmit(event.target);
        dialog.close();
      } catch (error) {
        errorNote.textContent = error.message;
        errorNote.hidden = false;
      }
      submit.disabled = false;
    },
  }, h("h2", {}, heading), content, errorNote, h("div", { class: "buttons" },
    h("button", { type: "button", onclick: () => dialog.close() }, closeLabel), submit)));
  openModal(dialog);
}

// Show read-only content.
export function infoDialog(heading, content) {
  openModal(h("dialog", { class: "large", "aria-label": heading }, h("form", { method: "dialog" },
    h("h2", {}, heading), content, h("div", { class: "buttons" }, h("button", {}, "Close")))));
}

export const confirmDialog = (heading, text, submitLabel, onConfirm) =>
  formDialog(heading, h("p", {}, text), submitLabel, "danger", onConfirm);

export function field(name, label, hint, props) {
  return h("label", { class: "field" }, h("span", {}, label, hint ? h("small", {}, hint) : null), h("input", {
    name, autocomplete: "off", spellcheck: "false", ...props,
  }));
}
