// Create and update DOM elements. Strings always become text nodes and are never parsed as markup.

const HANDLERS = [
  "onblur", "onchange", "onclick", "oninput", "onkeydown", "onpointerdown", "onpointerleave", "onpointermove", "onsubmit",
];
const SVG_TAGS = new Set(["foreignObject", "g", "line", "path", "rect", "svg", "text", "title"]);
// Invisible characters and bidirectional overrides, which could make one name look like another. Tabs, line
// ends and joiners are ordinary text.
const CONTROL_CHARACTERS = /[\u0000-\u0008\u000b\u000c\u000e-\u001f\u007f-\u009f\u202a-\u202e\u2066-\u2069]|\r(?!\n|$)/g;

const escapeControls = (text) =>
  String(text).replace(CONTROL_CHARACTERS, (char) => `\\u${char.charCodeAt(0).toString(16).padStart(4, "0")}`);

export const byId = (id) => document.getElementById(id);

// Create an element. Props become attributes, and are omitted if null or false. These props are special:
// - Event handlers, `checked` and `value` are set as properties.
// - `key` identifies the element among its siblings for `patch`.
// - `share` is a fraction from 0 to 1, which the style sheet reads as `--share`.
export function h(tag, props, ...children) {
  const element = SVG_TAGS.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(props ?? {})) {
    if (value === null || value === undefined || value === false) continue;
    if (HANDLERS.includes(name) || name === "key" || name === "checked" || name === "value") element[name] = value;
    else if (name === "share") element.style.setProperty("--share", value);
    else element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false)
    .map((child) => (child instanceof Node ? child : escapeControls(child))));
  return element;
}

// Update the children of `parent` to match `children`. Only differences are applied, which preserves the focus, the
// selected text and the scroll position.
export function patch(parent, children) {
  const byKey = new Map();
  const keys = new Set(children.map((child) => child.key));
  for (const child of [...parent.childNodes]) {
    // Remove first, or else all later siblings would be moved, which scrolls them back and ends a text selection.
    if (child.key && !keys.has(child.key)) child.remove();
    else if (child.key) byKey.set(child.key, [...byKey.get(child.key) ?? [], child]);
  }
  let cursor = parent.firstChild;
  for (const child of children) {
    // Each element is used once, so that rows with equal keys stay separate rows.
    const old = child.key ? byKey.get(child.key)?.shift() : cursor;
    if (old && old.nodeName === child.nodeName && old.key === child.key) {
      if (old === cursor) cursor = cursor.nextSibling;
      else parent.insertBefore(old, cursor);
      update(old, child);
    } else {
      parent.insertBefore(child, cursor);
    }
  }
  while (cursor) {
    const next = cursor.nextSibling;
    cursor.remove();
    cursor = next;
  }
}

function update(old, fresh) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return;
  }
  // The user opens and closes <details>, so `open` only sets its first state.
  for (const { name } of [...old.attributes]) {
    if (name !== "open" && name !== "style" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (name !== "open" && name !== "style" && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (old.style.cssText !== fresh.style.cssText) old.style.cssText = fresh.style.cssText;
  for (const name of HANDLERS) old[name] = fresh[name];
  if (old.type === "checkbox") old.checked = fresh.checked;
  else if (old.nodeName === "INPUT" && old !== document.activeElement) old.value = fresh.value;
  patch(old, [...fresh.childNodes]);
}
