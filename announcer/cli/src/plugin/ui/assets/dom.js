// Builds and updates the DOM. Strings only ever become text nodes or attribute values.

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value != null) element.setAttribute(name, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child != null && child !== false));
  return element;
}

/** Creates an HTML element. Null attributes, and null or false children, are skipped. */
export const html = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);

/** Creates an SVG element, with the same rules as `html`. */
export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** Sets the content of the element `id`. Existing nodes are reused, to keep focus, selected text and animations. */
export function show(id, ...children) {
  patchChildren(document.getElementById(id), html("div", {}, children));
}

function patchChildren(current, desired) {
  const [existing, wanted] = [[...current.childNodes], [...desired.childNodes]];
  existing.slice(wanted.length).forEach((node) => node.remove());
  wanted.forEach((node, index) => (existing[index] ? patch(existing[index], node) : current.append(node)));
}

function patch(current, desired) {
  if (current.isEqualNode(desired)) return;
  if (current.nodeName !== desired.nodeName || current.nodeType === Node.TEXT_NODE) return current.replaceWith(desired);
  for (const name of current.getAttributeNames()) {
    if (!desired.hasAttribute(name)) current.removeAttribute(name);
  }
  for (const { name, value } of desired.attributes) {
    if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  patchChildren(current, desired);
}

// Each verdict has its own shape, so that colour is never the only signal.
const GLYPHS = {
  healthy: "M6 10.5l2.7 2.7L14 7.5",
  idle: "M6.5 10h7",
  degraded: "M10 5.5v5.5M10 14.3v.2",
  unreachable: "M7 7l6 6M13 7l-6 6",
  unknown: "M7.6 7.8a2.4 2.4 0 1 1 3.6 2.1c-.8.5-1.2.8-1.2 1.5M10 14.4v.1",
};

/** Returns the icon of a verdict. Without a label, the icon is hidden from screen readers. */
export function icon(verdict, label) {
  const access = label ? { role: "img", "aria-label": label } : { "aria-hidden": "true" };
  return svg("svg", { class: `icon ${verdict}`, viewBox: "0 0 20 20", ...access },
    svg("circle", { cx: 10, cy: 10, r: 10 }), svg("path", { d: GLYPHS[verdict] }));
}

/** Returns a message from the plugin, with the parts in backticks as code. */
export const prose = (text) =>
  text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? html("code", {}, part) : part));

/** Returns a text whose lines break between names instead of at their hyphens. */
export const names = (text) => text.split(" ").map((word) => [html("span", { class: "name" }, word), " "]);

/** Returns a paragraph that takes the place of missing content. */
export const note = (...children) => html("p", { class: "note" }, children);

/** Returns a button that shows more of the list `list`, or null if no item is hidden. */
export function moreButton(list, hidden) {
  return hidden > 0 ? html("button", { type: "button", class: "more", "data-more": list }, `Show more (${hidden} hidden)`) : null;
}
