// The console. The feeds poll the ATM that served it into `state`, and `render` draws that.

import { hasOnlyFloating } from "./cluster.js";
import { renderConfiguration } from "./configuration.js";
import { loadConnections, renderConnections } from "./connections.js";
import {
  $, actionButton, badge, el, formatTime, note, resetLists, show, showToast,
} from "./elements.js";
import { renderEvents } from "./events.js";
import { headline, renderOverview } from "./overview.js";
import { MEMBERS_MAX, renderServers, renderServices } from "./services.js";
import {
  POLL_MS, call, change, feeds, isStale, poll, redraw, refresh, signIn, signOut, state,
} from "./session.js";

const VIEWS = {
  overview: renderOverview,
  services: renderServices,
  servers: renderServers,
  connections: renderConnections,
  events: renderEvents,
  configuration: renderConfiguration,
};

feeds.status = async () => {
  const began = Date.now();
  const members_max = state.view === "services" ? MEMBERS_MAX : 0;
  state.status = await call("GetStatus", { members_max, history: true });
  state.statusAt = Date.now();
  state.statusTook = state.statusAt - began;
  const timeline = state.status.last_failover;
  if (timeline) state.clockOffset = timeline.now_unix_ns / 1e6 - Date.now();
};

// ---- Banners

function contactBanner() {
  const { status, statusAt, failures } = state;
  const cause = failures.status?.message ?? `${location.hostname} does not answer.`;
  if (!status) return failures.status ? el("p.banner.bad", cause) : note("Loading…");
  const link = ({ name, address }) => {
    const host = address.replace(/:\d+$/, "");
    return el("a", { href: `https://${host}:${location.port}/` }, name);
  };
  const isOther = ({ name, address }) =>
    name !== location.hostname && !address.startsWith(`${location.hostname}:`);
  const others = status.atms.filter(isOther);
  return el("div.banner.bad",
    el("p", el("strong", cause), ` This is the state at ${formatTime(statusAt)}. Trying again.`),
    // JavaScript cannot distinguish a rejected certificate from a timeout.
    failures.status?.status === 0 && el("p", "If its certificate has changed, ",
      el("a", { href: "/", target: "_blank" }, "accept the new one"), "."),
    others.length > 0 && el("p.row", "Other ATMs:", others.map(link)));
}

function unconfirmedBanner({ version, reverts_to, left_ms }) {
  const seconds = Math.max(0, Math.floor((state.statusAt + left_ms - Date.now()) / 1000));
  const confirm = async () => {
    await change("ConfirmConfig", { version });
    showToast(`Version ${version} is confirmed.`);
  };
  const revert = async () => {
    const { source } = await call("GetConfig", { version: reverts_to });
    const comment = `back to version ${reverts_to}`;
    const request = { source, comment, from_version: reverts_to, force: true };
    await change("ApplyConfig", { ...request, expected_version: version });
    showToast(`Reverted to version ${reverts_to}.`);
  };
  return el("div.banner.warn",
    el("p", el("strong", { role: "alert" }, `Version ${version} is not confirmed.`),
      ` The cluster reverts to version ${reverts_to} in ${seconds} s.`),
    el("div.row",
      actionButton("admin", "Confirm", confirm, { primary: true }),
      actionButton("admin", "Revert now", revert)));
}

function failureBanner([feed, error]) {
  return el("p.banner.warn", `Cannot update the ${feed}: ${error.message}`);
}

// ---- The page

function render() {
  const began = performance.now();
  const { session, refusal, status } = state;
  $("#sign-in").hidden = session !== null || refusal === null;
  show("#refusal", refusal);
  show("#who", session && [
    session.who, badge({ word: session.role, tone: "plain" }),
    el("a", { href: "#sign-out" }, "Sign out"),
  ]);
  show("#contact", session && isStale() && contactBanner());
  const pending = status?.pending_confirmation;
  show("#unconfirmed", pending && unconfirmedBanner(pending));
  show("#failures", !isStale() && Object.entries(state.failures).map(failureBanner));
  document.title = status ? `${headline().word} · ATM console` : "ATM console";
  document.body.classList.toggle("stale", isStale());
  $("nav").hidden = !status;
  for (const view of Object.keys(VIEWS)) {
    $(`#view-${view}`).hidden = !status || view !== state.view;
    $(`nav [href="#${view}"]`).setAttribute("aria-current", view === state.view && "page");
  }
  for (const view of ["services", "servers", "connections"]) {
    $(`nav [href="#${view}"]`).hidden = Boolean(status) && hasOnlyFloating();
  }
  if (status) VIEWS[state.view]();
  performance.measure("render", { start: began }); // For the browser's profiler, and the tests.
  performance.clearMeasures();
}

/** Draws once for answers that arrive together. */
let renderTimer = null;
function renderSoon() {
  renderTimer ??= setTimeout(() => {
    renderTimer = null;
    render();
  }, 30);
}

const searchFields = () => [...$(`#view-${state.view}`).querySelectorAll("input[type=search]")];

/** Shows what the address asks for: `#VIEW?FIELD=VALUE`, a link's ticket, or signing out. */
async function followAddress() {
  const [name, query] = location.hash.slice(1).split("?");
  const ticket = name.match(/^ticket=(.+)/)?.[1];
  if (ticket || name === "sign-out") history.replaceState(null, "", "/");
  state.view = Object.hasOwn(VIEWS, name) ? name : "overview";
  const values = new URLSearchParams(query);
  searchFields().forEach((field) => (field.value = values.get(field.name) ?? ""));
  resetLists();
  if (name === "sign-out") await signOut();
  else if (ticket || !state.session) await signIn(ticket).catch((it) => showToast(it.message));
  render();
  if (!state.session) return;
  if (state.view === "connections") loadConnections();
  if (state.view === "services" && state.status) refresh("status").then(redraw);
}

/** Keeps a search in the address, so that it survives a reload and can be passed on. */
function search() {
  const values = searchFields().filter((it) => it.value).map((it) => [it.name, it.value]);
  const query = values.length > 0 ? `?${new URLSearchParams(values)}` : "";
  history.replaceState(null, "", `#${state.view}${query}`);
  resetLists();
  renderSoon();
}

addEventListener("hashchange", followAddress);
addEventListener("redraw", renderSoon);
addEventListener("resize", renderSoon);
for (const field of document.querySelectorAll("input[type=search]")) {
  field.addEventListener("input", search);
}
$("#view-connections").addEventListener("change", () => loadConnections());

await followAddress();
Object.keys(feeds).forEach(poll);
setInterval(renderSoon, POLL_MS); // Shows stale data as such even if every call hangs.
