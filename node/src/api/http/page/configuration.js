// The editor of the configuration, with its check, its differences and its versions.

import { ask } from "./dialogs.js";
import {
  $, actionButton, badge, card, el, formatTime, note, prose, show, sum,
} from "./elements.js";
import { POLL_MS, call, change, feeds, hasRole, redraw, state } from "./session.js";

const TYPING_PAUSE_MS = 400;
const DIFF_CELLS_MAX = 4_000_000;

feeds.configuration = async () => {
  if (state.config && !hasRole("admin") && isEdited()) state.config = null; // Another user's draft.
  if (state.config && (!isOutdated() || isEdited())) return;
  const config = await call("GetConfig", { local: true });
  if (!isEdited()) startEditing(config);
};

const editor = $("#source");
const isEdited = () => state.config !== null && editor.value !== state.config.source;
const isOutdated = () => state.status?.config_version > state.config.version;

/** Makes `config` the version to compare with, and edits `text`, taken from version `from`. */
function startEditing(config, text = config.source, from = config.version) {
  state.config = { ...config, from, source: config.source.replaceAll("\r\n", "\n") };
  editor.value = text;
  scheduleCheck();
}

let checkTimer;
function scheduleCheck() {
  state.check = null;
  clearTimeout(checkTimer);
  if (isEdited()) checkTimer = setTimeout(checkSource, TYPING_PAUSE_MS);
  redraw();
}

/** Describes the edit. It may undo any change, because the page shows all differences. */
const newVersion = () => ({ source: editor.value, from_version: state.config.from, force: true });

async function checkSource() {
  if (!isEdited()) return; // The user has signed out meanwhile.
  const source = editor.value;
  const check = await call("ApplyConfig", { ...newVersion(), dry_run: true })
    .catch((error) => ({ error }));
  if (source !== editor.value) return;
  state.check = check;
  if (check.error?.isTemporary) checkTimer = setTimeout(checkSource, POLL_MS);
  redraw();
}

export function renderConfiguration() {
  editor.readOnly = !state.config || !hasRole("admin");
  if (!state.config) {
    editor.value = "";
    return show("#review");
  }
  show("#version", `version ${state.config.version}`, isEdited() && ", edited",
    editor.readOnly && " · only an admin may change it");
  show("#gutter", editor.value.split("\n").map((_, i) => i + 1).join("\n"));
  show("#review", revertedBanner(), hasRole("admin") && changesCard(), versionsCard());
}

/** Says why the text has changed, until the next version is applied. */
function revertedBanner() {
  const last = state.events.findLast(({ kind }) => kind.startsWith("config-"));
  return last?.kind === "config-reverted" && el("div.banner.warn", { id: "reverted" },
    el("p", el("strong", { role: "alert" }, `Reverted at ${formatTime(last.at_unix_ms)}: `),
      last.text));
}

function changesCard() {
  const isReady = isEdited() && !isOutdated() && state.check !== null && !state.check.error;
  const actions = el("div.row",
    actionButton("admin", "Discard", () => replaceText(state.config), { enabled: isEdited() }),
    actionButton("admin", "Apply", askApply, { primary: true, enabled: isReady }));
  if (!isEdited()) {
    return card("changes", "Changes", actions, note("None. The text is checked while you type."));
  }
  const compare = async () => startEditing(await call("GetConfig"), editor.value);
  return card("changes", "Changes", actions,
    el("ul.list", { id: "findings", "aria-live": "polite" }, findings()),
    isOutdated() && el("div.banner.warn",
      `Version ${state.status.config_version} was applied while you were editing.`,
      actionButton("admin", "Compare with it", compare)),
    diffView(state.config.source, editor.value));
}

function findings() {
  const draw = (tone, text, line = 0, column = 1) => el("li",
    line > 0 && el("button", { onclick: () => moveCursor(line, column) }, `Line ${line}`),
    el(`p.${tone}`, prose(text)));
  if (!state.check) return draw("plain", "Checking…");
  const { error, warnings, members, effects } = state.check;
  if (error?.violations.length === 0) return draw("bad", error.message);
  if (error) {
    return error.violations.map(({ field, description }) =>
      draw("bad", description, ...field.split(":").slice(1).map(Number)));
  }
  return [
    draw("good", "The configuration is valid."),
    warnings.map((w) => draw("warn", `Warning: ${w.message}\n${w.hint}`, w.line, w.column)),
    members.map((text) => draw("warn", text)),
    effects.map(({ kind, text, connections }) => draw(kind.endsWith("-added") ? "plain" : "warn",
      Number.isInteger(connections) ? `${text} (open connections: ${connections})` : text)),
  ];
}

function moveCursor(line, column) {
  const before = editor.value.split("\n").slice(0, line - 1);
  const offset = sum(before.map((text) => text.length + 1)) + column - 1;
  editor.focus();
  editor.setSelectionRange(offset, offset);
  const lineHeight = parseFloat(getComputedStyle(editor).lineHeight);
  editor.scrollTop = line * lineHeight - editor.clientHeight / 2;
}

function replaceText({ source, version }) {
  if (!isEdited() || confirm("Discard your changes?")) startEditing(state.config, source, version);
}

function versionsCard() {
  const load = async (version) => replaceText(await call("GetConfig", { version }));
  const draw = ({ version, applied_by, applied_at_unix_ms }) => el("li",
    el("strong", version), el("time.note", formatTime(applied_at_unix_ms)), el("p", applied_by),
    version === state.status.config_version
      ? badge({ word: "current", tone: "good" })
      : actionButton("admin", "Load", () => load(version)));
  const versions = el("ol.list", state.config.history.map(draw).reverse());
  return card("versions", "Versions", null, versions);
}

function askApply() {
  const request = { ...newVersion(), expected_version: state.config.version };
  const seconds = el("input", { name: "seconds", type: "number", min: 1, max: 86400, value: 60 });
  const warning = note("A membership change cannot be reverted automatically.");
  const fields = state.check.members.length > 0 ? warning : [
    el("label", "Revert unless confirmed within this many seconds", seconds),
    note("Leave it empty to apply the change without confirmation."),
  ];
  ask("Apply the configuration", "Apply", fields, async ({ seconds = 0, comment, force }) => {
    const options = { comment, confirm_within_ms: 1000 * Number(seconds), force: Boolean(force) };
    const { version } = await change("ApplyConfig", { ...request, ...options });
    // Mark the text as saved, so that the next poll loads the new version.
    state.config.source = request.source;
    scrollTo(0, 0);
    return `Version ${version} is applied.`;
  }, { canForce: true });
}

/** Shows the changed lines, with two lines around each. */
function diffView(before, after) {
  const lines = diffLines(before.split("\n"), after.split("\n"));
  const isShown = (i) => lines.slice(Math.max(0, i - 2), i + 3).some((line) => line[0] !== " ");
  const tones = { "+": "good", "-": "bad", " ": "plain" };
  return el("pre.diff", lines.map((line, i) => (isShown(i)
    ? el(`div.${tones[line[0]]}`, line)
    : i > 0 && isShown(i - 1) && el("div.plain", "…"))));
}

/** Returns all lines of both texts, each marked with "-", "+" or a blank. */
function diffLines(a, b) {
  const shorter = Math.min(a.length, b.length);
  let [head, tail] = [0, 0];
  while (head < shorter && a[head] === b[head]) head++;
  while (head + tail < shorter && a.at(-1 - tail) === b.at(-1 - tail)) tail++;
  return [
    ...markLines(" ", a.slice(0, head)),
    ...alignLines(a.slice(head, a.length - tail), b.slice(head, b.length - tail)),
    ...markLines(" ", a.slice(a.length - tail)),
  ];
}

const markLines = (sign, lines) => lines.map((line) => `${sign} ${line}`);

/** Keeps the longest common subsequence. A very large change is shown as a replacement. */
function alignLines(a, b) {
  if (a.length * b.length > DIFF_CELLS_MAX) return [...markLines("-", a), ...markLines("+", b)];
  const common = Array.from({ length: a.length + 1 }, () => new Uint16Array(b.length + 1));
  for (let i = a.length - 1; i >= 0; i--) {
    for (let j = b.length - 1; j >= 0; j--) {
      common[i][j] =
        a[i] === b[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }
  const lines = [];
  let [i, j] = [0, 0];
  while (i < a.length && j < b.length) {
    if (a[i] === b[j]) {
      lines.push(`  ${a[i++]}`);
      j++;
    } else {
      lines.push(common[i + 1][j] >= common[i][j + 1] ? `- ${a[i++]}` : `+ ${b[j++]}`);
    }
  }
  return [...lines, ...markLines("-", a.slice(i)), ...markLines("+", b.slice(j))];
}

addEventListener("beforeunload", (event) => isEdited() && event.preventDefault());
editor.addEventListener("input", scheduleCheck);
editor.addEventListener("scroll", () => $("#gutter").scrollTo(0, editor.scrollTop));
