// The list of connections. It is fetched on request, because the ATM reads its whole table for it.

import {
  $, actionButton, badge, el, formatCount, formatDuration, formatTime, note, show, table, viewLink,
} from "./elements.js";
import { callStream, clusterNow, redraw } from "./session.js";

const PAGE_LENGTH = 100;

const STATE_TONES = { established: "good", pending: "warn", "half-open": "warn", reset: "bad" };

/** The states that count as a server's connections. The filter calls them "live". */
const LIVE_STATES = ["pending", "half-open", "established", "inherited", "silent"];

/** The tokens that led to the current page, and that page or its error. */
let list = { tokens: [], page: null, error: null };

const readFilter = () => Object.fromEntries(
  [...$("#view-connections").querySelectorAll("input")].map((it) => [it.name, it.value.trim()]));

export async function loadConnections(tokens = []) {
  const filter = readFilter();
  const loading = (list = { ...list, tokens, isLoading: true });
  const states = filter.states.split(/[\s,]+/).filter(Boolean)
    .flatMap((word) => (word === "live" ? LIVE_STATES : word));
  const request = { ...filter, states, limit: PAGE_LENGTH, page_token: tokens.at(-1) };
  let [page, error] = [null, null];
  try {
    const messages = await callStream("ListConnections", request);
    const connections = messages.flatMap((message) => message.connections);
    const silent = new Set(messages.flatMap((message) => message.silent_atms));
    page = { ...messages.at(-1), connections, silent: [...silent], at: clusterNow() };
  } catch (failure) {
    error = failure;
  }
  if (list === loading) list = { tokens, page, error };
  redraw();
}

export function renderConnections() {
  const { tokens, page, error, isLoading } = list;
  const button = (label, wanted, enabled = true) =>
    actionButton("viewer", label, () => loadConnections(wanted), { enabled });
  const next = page?.next_page_token;
  const first = tokens.length * PAGE_LENGTH;
  const range = page?.connections.length > 0
    && `${formatCount(first + 1)} to ${formatCount(first + page.connections.length)} of `
    + `${formatCount(page.total)}, at ${formatTime(page.at)}`;
  show("#connection-pages", el("span.note", isLoading && !page ? "Loading…" : range),
    button("Refresh", tokens),
    button("Previous", tokens.slice(0, -1), tokens.length > 0 && !isLoading),
    button("Next", [...tokens, next], Boolean(next) && !isLoading));
  show("#connection-list",
    error && el("p.bad", error.message),
    page?.silent.map((why) => el("p.warn", `Connections are missing: ${why}`)),
    page && (range ? connectionTable(page) : note("No connection matches.")));
}

function connectionTable({ connections, atms }) {
  const heads = ["Client", "VIP", "Service", "Server", "State", "Age", "Idle"];
  const hasAtms = atms.length > 1;
  return table("connections", hasAtms ? [...heads, "ATM"] : heads, connections.map((it) => [
    it.client,
    it.vip,
    `${it.service} (${it.protocol})`,
    viewLink("servers", { q: it.server }, it.server),
    it.state ? badge({ word: it.state, tone: STATE_TONES[it.state] ?? "plain" }) : "?",
    it.state ? formatDuration(it.age_ms) : "?",
    it.state ? formatDuration(it.idle_ms) : "?",
    ...(hasAtms ? [it.atms.join(", ")] : []),
  ]));
}
