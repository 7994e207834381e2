// Keyboard shortcuts, and the dialog that lists them.

import { infoDialog } from "./dialogs.js";
import { byId, h } from "./dom.js";

function focusSearch() {
  const { text } = byId("find").elements;
  text.focus();
  text.select();
}

// Move the focus to the first link or button of the next or previous table row.
function focusRow(offset) {
  const targets = [...byId("screen").querySelectorAll("tbody tr")].map((row) => row.querySelector("a, button")).filter(Boolean);
  const index = targets.findIndex((target) => target.closest("tr").contains(document.activeElement));
  targets[index < 0 ? 0 : index + offset]?.focus();
}

// `menu` is a list of {name, label, shortcut}: pressing "g" and then the shortcut opens that screen.
export function installShortcuts(menu) {
  const showHelp = () => infoDialog("Keyboard shortcuts", h("dl", {}, [
    ["/", "Search"], ["j, k", "Next row, previous row"], ["←, →", "Read the values of the focused chart"],
    ...menu.map(({ label, shortcut }) => [`g ${shortcut}`, label]),
  ].map(([keys, effect]) => [h("dt", {}, h("kbd", {}, keys)), h("dd", {}, effect)])));
  const commands = { "/": focusSearch, "?": showHelp, j: () => focusRow(1), k: () => focusRow(-1) };
  let previousKey = null;

  byId("shortcuts").addEventListener("click", showHelp);
  document.addEventListener("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || event.target.closest("input:not([type=checkbox]), textarea, select, dialog")) return;
    const destination = previousKey === "g" && menu.find(({ shortcut }) => shortcut === event.key);
    previousKey = event.key;
    if (destination) location.hash = `#/${destination.name}`;
    else if (Object.hasOwn(commands, event.key)) commands[event.key]();
    else return;
    event.preventDefault();
  });
}
