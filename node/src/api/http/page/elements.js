// The building blocks of the page, and the formats of numbers and times.
//
// Text from the cluster reaches the page only as text nodes: nothing here parses markup.

import { clusterNow, hasRole, isStale, redraw } from "./session.js";

const TOAST_MS = 6000;
const MINUTE_MS = 60_000;
export const HOUR_MS = 60 * MINUTE_MS;

// ---- Elements

export const $ = (selector) => document.querySelector(selector);
const SVG_TAGS = new Set(["svg", "g", "path", "rect", "text", "title"]);

/** Makes an element from "tag.class.class", optional attributes, and children. */
export function el(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const node = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  node.classList.add(...classes);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") node[name] = value;
    else if (value !== false) node.setAttribute(name, value);
  }
  node.append(...children.flat(Infinity).filter((child) => child || child === 0));
  return node;
}

/** Fills an element. It changes only what differs, so that focus and selection stay. */
export function show(selector, ...children) {
  const focused = document.activeElement;
  patchChildren($(selector), el("div", children));
  // An element that was moved has lost the focus.
  if (focused !== document.activeElement) focused.focus({ preventScroll: true });
}

/** An element with an ID is reused only for that ID, so a button never changes its subject. */
function patchChildren(parent, model) {
  const spare = new Map();
  const spareLike = ({ nodeName, id = "" }) => {
    const key = `${nodeName} ${id}`;
    return spare.get(key) ?? spare.set(key, []).get(key);
  };
  parent.childNodes.forEach((node) => spareLike(node).push(node));
  const nodes = [...model.childNodes].map((it) => patchNode(spareLike(it).shift(), it));
  [...spare.values()].flat().forEach((node) => node.remove());
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function patchNode(node, model) {
  if (!node) return model;
  if (node instanceof Text) {
    if (node.data !== model.data) node.data = model.data;
  } else {
    for (const name of node.getAttributeNames()) {
      if (!model.hasAttribute(name)) node.removeAttribute(name);
    }
    for (const { name, value } of model.attributes) {
      if (node.getAttribute(name) !== value) node.setAttribute(name, value);
    }
    node.onclick = model.onclick;
    patchChildren(node, model);
  }
  return node;
}

/** Draws the parts of a message that are in backticks as code. */
export function prose(text) {
  const parts = typeof text === "string" ? text.split(/`([^`]+)`/) : [text];
  return parts.map((part, i) => (i % 2 ? el("code", part) : part));
}

export const note = (...text) => el("p.note", text.map(prose));
export const badge = ({ word, tone }) => el(`span.badge.${tone}`, word);

export function card(id, title, aside, ...body) {
  return el("section.card", { id }, el("div.bar", el("h2", title), aside), body);
}

export function table(kind, heads, rows) {
  const cell = (content, i) => el("td", { "data-label": heads[i] }, content);
  return el(`table.${kind}`,
    el("thead", el("tr", heads.map((head) => el("th", head)))),
    el("tbody", rows.map((row) => el("tr", row.map(cell)))));
}

/** Draws parts of the range from `start` to `end` as a bar. Even the shortest part is visible. */
export function strip(start, end, parts) {
  const percent = (at) => Math.max(0, (100 * (at - start)) / (end - start || 1));
  const draw = ({ from, to, tone, title }) => el(`rect.${tone}`, {
    x: `${Math.min(percent(from), 99)}%`,
    width: `${Math.max(percent(to) - percent(from), 1)}%`,
    height: "100%",
  }, title && el("title", title));
  return el("svg.strip", { "aria-hidden": true }, parts.map(draw));
}

/** Makes a button that is hidden without `role`, and disabled while the status is stale. */
export function actionButton(role, label, action, { primary = false, enabled = true } = {}) {
  const onclick = async () => {
    try {
      await action();
    } catch (error) {
      showToast(error.message);
    }
  };
  const disabled = !enabled || isStale();
  return hasRole(role) && el(primary ? "button.primary" : "button", { onclick, disabled }, label);
}

let toastTimer;
export function showToast(text) {
  show("#toast", prose(text));
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => show("#toast"), TOAST_MS);
}

// ---- Long lists

/** The number of entries that each list shows, if the user has asked for more. */
const lengths = new Map();

/**
 * Returns the first entries of a list, and a button that shows more if there are any. The size of
 * the page therefore does not depend on the size of the cluster.
 */
export function limit(id, all, first, noun) {
  const wanted = lengths.get(id) ?? first;
  const length = all.length === wanted + 1 ? all.length : wanted; // The button needs a line too.
  const onclick = () => {
    lengths.set(id, length + Math.max(first, 25));
    redraw();
  };
  const more = all.length > length && el("p.row.note.more",
    `${formatCount(length)} of ${plural(all.length, noun)}`,
    el("button", { onclick }, "Show more"));
  return [all.slice(0, length), more];
}

/** The groups that the user has opened (true) or closed (false). */
const toggled = new Map();
export const isOpen = (id, usual) => toggled.get(id) ?? usual;

export function toggle(id, open, ...label) {
  const onclick = () => {
    toggled.set(id, !open);
    redraw();
  };
  return el("button.toggle", { "aria-expanded": String(open), onclick }, label);
}

/** Forgets what the user has opened, because a new search shows other entries. */
export function resetLists() {
  lengths.clear();
  toggled.clear();
}

/** Returns the words in a search field. */
export const searchWords = (selector) =>
  $(selector).value.toLowerCase().split(/\s+/).filter(Boolean);

/** Returns the search words that are in none of `texts`. */
export function missingWords(words, ...texts) {
  if (words.length === 0) return words;
  const text = texts.join(" ").toLowerCase();
  return words.filter((word) => !text.includes(word));
}

/** Makes a link to a view, with the values of its search fields. */
export const viewLink = (view, fields, ...label) =>
  el("a", { href: `#${view}?${new URLSearchParams(fields)}` }, label);

// ---- Numbers and times

export const sum = (numbers) => numbers.reduce((a, b) => a + b, 0);
export const formatCount = new Intl.NumberFormat("en").format;
export const formatRate = new Intl.NumberFormat("en", { notation: "compact" }).format;
export const formatClock = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" }).format;
const formatDay = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium" }).format;
export const plural = (count, noun) =>
  `${formatCount(count)} ${noun}${count === 1 ? "" : noun.endsWith("s") ? "es" : "s"}`;

/** Formats a number of bytes with a decimal prefix, such as "1.2 MB". */
export function formatBytes(bytes) {
  const power = Math.min(Math.max(Math.floor(Math.log10(bytes / 0.9995) / 3), 0), 5);
  const value = Number((bytes / 1000 ** power).toPrecision(3));
  return `${power === 0 ? Math.round(bytes) : value} ${["", "k", "M", "G", "T", "P"][power]}B`;
}

export function listSome(names) {
  if (names.length <= 3) return names.join(", ");
  return `${names.slice(0, 2).join(", ")} and ${formatCount(names.length - 2)} more`;
}

export function endpoint({ address, port }) {
  if (!port) return address;
  return address.includes(":") ? `[${address}]:${port}` : `${address}:${port}`;
}

export function formatDuration(ms) {
  const units = [["h", HOUR_MS], ["min", MINUTE_MS], ["s", 1000]];
  const [unit, size] = units.find(([, size]) => ms >= size) ?? ["ms", 1];
  return `${Number((ms / size).toFixed(ms < 10 * size ? 1 : 0))} ${unit}`;
}

export function formatTime(ms) {
  if (!ms) return "unknown";
  const isToday = formatDay(ms) === formatDay(clusterNow());
  return isToday ? formatClock(ms) : `${formatDay(ms)} ${formatClock(ms)}`;
}

/** Returns the time since `oldest`: at least a minute, and at most `longest`. */
export function spanSince(oldest, longest) {
  return Math.min(Math.max(clusterNow() - oldest, MINUTE_MS), longest);
}
