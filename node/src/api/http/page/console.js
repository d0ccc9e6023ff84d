// The console. It polls the ATM that served it into `state`, and `render` draws that.
//
// Text from the cluster reaches the page only as text nodes: nothing here parses markup.

const POLL_MS = 1000;
const STALE_MS = 4000; // A status older than this is shown as stale.
const READ_TIMEOUT_MS = 8000;
const CHANGE_TIMEOUT_MS = 20_000;
const TYPING_PAUSE_MS = 400;
const TOAST_MS = 6000;
const SAMPLE_GAP_MS = 5000; // Samples come every 2 s. A plot does not bridge a longer gap.
const MINUTE_MS = 60_000;
const HOUR_MS = 60 * MINUTE_MS;
const EVENTS_MAX = 1000;
const DIFF_CELLS_MAX = 4_000_000;

const ROLES = ["viewer", "operator", "admin"];

const LEVEL_TONES = { ok: "good", warning: "warn", critical: "bad", unknown: "plain" };
const EFFECT_TONES = { none: "good", limits: "warn", blocks: "bad" };

const state = {
  session: JSON.parse(sessionStorage.getItem("session")),
  refusal: null, // why there is no session
  status: null,
  statusAt: 0, // when it came, by the browser's clock
  clockOffset: 0, // the cluster's clock minus the browser's
  failures: {}, // the error of each feed whose last poll failed
  samples: [],
  paths: [],
  events: [],
  config: null, // the version that the editor started from
  check: null, // the result of validating the editor's text; null while pending
};

// ---- Elements

const $ = (selector) => document.querySelector(selector);
const SVG_TAGS = new Set(["svg", "g", "path", "rect", "text", "title"]);

/** Makes an element from "tag.class.class", optional attributes, and children. */
function el(selector, ...children) {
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
function show(selector, ...children) {
  patchChildren($(selector), el("div", children));
}

function patchChildren(parent, model) {
  const present = [...parent.childNodes];
  const wanted = [...model.childNodes];
  wanted.forEach((node, i) => (present[i] ? patchNode(present[i], node) : parent.append(node)));
  present.slice(wanted.length).forEach((node) => node.remove());
}

function patchNode(node, model) {
  if (node.nodeName !== model.nodeName) {
    node.replaceWith(model);
  } else if (node instanceof Text) {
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
}

const note = (...text) => el("p.note", text);
const badge = ({ word, tone }) => el(`span.badge.${tone}`, word);

function card(id, title, aside, ...body) {
  return el("section.card", { id }, el("div.bar", el("h2", title), aside), body);
}

function table(kind, heads, rows) {
  const cell = (content, i) => el("td", { "data-label": heads[i] }, content);
  return el(`table.${kind}`,
    el("thead", el("tr", heads.map((head) => el("th", head)))),
    el("tbody", rows.map((row) => el("tr", row.map(cell)))));
}

/** Draws parts of the range from `start` to `end` as a bar. Even the shortest part is visible. */
function strip(start, end, parts) {
  const percent = (at) => Math.max(0, (100 * (at - start)) / (end - start || 1));
  const draw = ({ from, to, tone, title }) => el(`rect.${tone}`, {
    x: `${Math.min(percent(from), 99)}%`,
    width: `${Math.max(percent(to) - percent(from), 1)}%`,
    height: "100%",
  }, title && el("title", title));
  return el("svg.strip", { "aria-hidden": true }, parts.map(draw));
}

/** Makes a button that is hidden without `role`, and disabled while the status is stale. */
function actionButton(role, label, action, { primary = false, enabled = true } = {}) {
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
function showToast(text) {
  show("#toast", text);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => show("#toast"), TOAST_MS);
}

// ---- Numbers and times

const sum = (numbers) => numbers.reduce((a, b) => a + b, 0);
const clusterNow = () => Date.now() + state.clockOffset;
const formatCount = new Intl.NumberFormat("en").format;
const formatRate = new Intl.NumberFormat("en", { notation: "compact" }).format;
const formatClock = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" }).format;
const formatDay = new Intl.DateTimeFormat("en-GB", { dateStyle: "medium" }).format;
const plural = (count, noun) => `${formatCount(count)} ${noun}${count === 1 ? "" : "s"}`;

function endpoint({ address, port }) {
  if (!port) return address;
  return address.includes(":") ? `[${address}]:${port}` : `${address}:${port}`;
}

function formatDuration(ms) {
  const units = [["h", HOUR_MS], ["min", MINUTE_MS], ["s", 1000]];
  const [unit, size] = units.find(([, size]) => ms >= size) ?? ["ms", 1];
  return `${Number((ms / size).toFixed(ms < 10 * size ? 1 : 0))} ${unit}`;
}

function formatTime(ms) {
  if (!ms) return "unknown";
  const isToday = formatDay(ms) === formatDay(clusterNow());
  return isToday ? formatClock(ms) : `${formatDay(ms)} ${formatClock(ms)}`;
}

/** Returns the time since `oldest`: at least a minute, and at most `longest`. */
function spanSince(oldest, longest) {
  return Math.min(Math.max(clusterNow() - oldest, MINUTE_MS), longest);
}

// ---- Calls

const hasRole = (role) => ROLES.indexOf(state.session?.role) >= ROLES.indexOf(role);

function isStale() {
  return !state.session || "status" in state.failures || Date.now() - state.statusAt > STALE_MS;
}

class CallError extends Error {
  /** `status` is the HTTP status code, or 0 if there was no response. */
  constructor(status, { message, violations }) {
    super(message);
    this.status = status;
    this.violations = violations ?? [];
  }

  get isTemporary() {
    return this.status === 0 || this.status === 429 || this.status >= 500;
  }
}

async function post(path, request, headers = {}, timeout = READ_TIMEOUT_MS) {
  let response, answer;
  try {
    response = await fetch(path, {
      method: "POST",
      headers: { "Content-Type": "application/json", ...headers },
      body: JSON.stringify(request),
      signal: AbortSignal.timeout(timeout),
    });
    answer = JSON.parse((await response.text()).split("\n")[0] || "null");
  } catch {
    throw response?.ok === false
      ? new CallError(response.status, { message: `HTTP error ${response.status}` })
      : new CallError(0, { message: `${location.hostname} does not answer.` });
  }
  if (!response.ok) throw new CallError(response.status, answer);
  return answer;
}

async function call(method, request = {}, timeout = READ_TIMEOUT_MS) {
  const { session } = state;
  const headers = { Authorization: `Bearer ${session?.token}` };
  try {
    return await post(`/api/v1/${method}`, request, headers, timeout);
  } catch (error) {
    if (error.status === 401 && session && session === state.session) {
      keepSession(null);
      await signIn();
    }
    throw error;
  }
}

/** Makes a call that changes the cluster. It is never retried. */
async function change(method, request) {
  try {
    const answer = await call(method, request, CHANGE_TIMEOUT_MS);
    await refresh("status");
    return answer;
  } catch (error) {
    if (error.status === 409 && request.expected_revision) {
      error.message = "The cluster was changed meanwhile, so nothing was done. Review it and retry.";
    }
    if (error.status === 0) error.message += " The change may have been made: see the events.";
    throw error;
  }
}

function keepSession(session) {
  state.session = session;
  sessionStorage.setItem("session", JSON.stringify(session));
}

/** Opens a session with the ticket of a link, or else with the browser's certificate. */
async function signIn(ticket) {
  try {
    keepSession(await post("/session", { ticket }));
    state.refusal = null;
  } catch (error) {
    if (ticket && error.status === 401) error.message = "This link has been used, or has expired.";
    if (state.session) showToast(error.message);
    else if (ticket || error.isTemporary) state.refusal = error.message;
    else state.refusal = state.status ? "Your session has ended." : "";
  }
}

const FEEDS = {
  async status() {
    state.status = await call("GetStatus");
    state.statusAt = Date.now();
    const timeline = state.status.last_failover;
    if (timeline) state.clockOffset = timeline.now_unix_ns / 1e6 - Date.now();
  },
  async traffic() {
    const after_unix_ms = state.samples.at(-1)?.at_unix_ms ?? 0;
    const { samples, paths } = await call("GetTraffic", { after_unix_ms });
    const all = [...state.samples, ...samples];
    state.samples = all.filter((sample) => sample.at_unix_ms > all.at(-1).at_unix_ms - HOUR_MS);
    state.paths = paths;
  },
  async events() {
    const after = state.events.at(-1)?.number;
    const { events, missed } = (await call("ListEvents", { after })) ?? { events: [] };
    state.events = [...(missed ? [] : state.events), ...events].slice(-EVENTS_MAX);
  },
  async configuration() {
    if (state.config && (!isOutdated() || isEdited())) return;
    const config = await call("GetConfig", { local: true });
    if (!isEdited()) startEditing(config);
  },
};

async function refresh(feed) {
  try {
    await FEEDS[feed]();
    delete state.failures[feed];
  } catch (error) {
    state.failures[feed] = error;
  }
}

/** Each feed has its own loop, so a failing feed does not block the others. */
async function poll(feed) {
  if (state.session) await refresh(feed);
  setTimeout(poll, POLL_MS, feed);
  renderSoon();
}

// ---- Conditions: a label, a colour and an optional reason

const condition = (word, tone, reason = "") => ({ word, tone, reason });

/** Returns the name of the active ATM, if it is known to hold the lease. */
const leaseHolder = () => (state.status.lease_left_ms > 0 ? state.status.active : null);

function judgeAtm(atm) {
  const { role } = atm;
  if (!atm.reachable) return condition("unreachable", "bad");
  if (atm.fault) return condition("fault", "bad", atm.fault);
  if (atm.name === leaseHolder()) return condition(state.status.alone ? "alone" : "active", "accent");
  if (role === "active") return condition("no lease", "bad");
  if (atm.suspected) return condition("suspected", "warn", "Only this ATM sees all servers down.");
  if (atm.disabled_by) return condition("disabled", "warn", `by ${atm.disabled_by}`);
  return condition(role, ["backup", "witness"].includes(role) ? "plain" : "warn");
}

/** Returns the condition of one service on one server. */
function judgeOffer(server, offer) {
  const reason = (server.down ?? offer.down)?.reason;
  const adminState = offer.admin_state?.mode ? offer.admin_state : server.admin_state;
  if (!offer.healthy) return condition("down", "bad", reason);
  if (offer.down) return condition("partly down", "bad", reason);
  if (offer.mode !== "enabled") return condition(offer.mode, "warn", adminState && `by ${adminState.by}`);
  if (offer.unchecked) return condition("unchecked", "warn");
  if (offer.role === "second-primary") return condition("second primary", "warn");
  if (offer.role) return condition(offer.role, offer.role === "primary" ? "good" : "plain");
  if (offer.fallback) return condition("fallback", "plain");
  return offer.weight === 0 ? condition("weight 0", "warn") : condition("up", "good");
}

/** Returns a server's condition, which is that of its worst service. */
function judgeServer(server) {
  if (server.down) return condition("down", "bad", server.down.reason);
  const all = server.services.map((offer) => ({ name: offer.name, ...judgeOffer(server, offer) }));
  const tone = ["bad", "warn", "good", "plain"].find((tone) => all.some((c) => c.tone === tone));
  if (!tone) return condition("unused", "plain");
  const worst = all.filter((c) => c.tone === tone);
  const { word } = worst[0];
  const isPartly = tone !== "good" && worst.length < all.length && !word.startsWith("partly");
  const describe = ({ name, reason }) => (tone === "bad" ? `${name}: ${reason}` : reason);
  const reasons = new Set(worst.filter((c) => c.reason).map(describe));
  return condition(isPartly ? `partly ${word}` : word, tone, [...reasons].join("; "));
}

function judgeService({ name, vip, servers_accepting, only_server, fallback }) {
  const problem = state.status.assessment.problems.find((p) => p.subject === `${name}@${vip}`);
  const count = only_server && only_server === fallback ? "fallback" : `${servers_accepting} up`;
  const word = servers_accepting > 0 ? count : "no server";
  if (problem) return condition(word, LEVEL_TONES[problem.level], problem.text);
  return condition(word, leaseHolder() ? "good" : "plain");
}

function judgeVip(vip, services, floating) {
  const rival = state.status.conflicts.find((conflict) => conflict.vip === vip);
  if (rival) return condition("conflict", "bad", `${rival.atm || rival.mac} claims it too.`);
  if (!leaseHolder()) return condition("no ATM", "bad", "No ATM is known to hold the lease.");
  if (floating && !floating.holder) return condition("no holder", "bad", "No ATM has this address.");
  const all = services.map(judgeService);
  return all.find((c) => c.tone === "bad") ?? all.find((c) => c.tone === "warn")
    ?? condition("up", "good");
}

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
    failures.status?.status === 0 && el("p", "If it has restarted, ",
      el("a", { href: "/", target: "_blank" }, "accept its new certificate"), "."),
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
    await change("ApplyConfig", { source, comment, expected_version: version });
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

// ---- Overview

function renderOverview() {
  show("#summary", summary());
  renderNotices();
  renderMap();
  show("#panels",
    plot("connections", "Connections", [
      { name: "live", tone: "accent", read: (sample) => sample.connections },
      { name: "new per second", tone: "teal", read: (sample) => sample.opened_per_second },
    ]),
    plot("verdicts", "Verdicts per second", verdictSeries()),
    failoverCard(),
    card("latest", "Latest events", el("a", { href: "#events" }, "All events"),
      eventList(state.events.slice(-4))));
}

function renderNotices() {
  const { assessment, notices } = state.status;
  const all = [...new Set([...assessment.problems.map(({ text }) => text), ...notices])];
  const markCommands = (text) => text.split("`").map((part, i) => i % 2 ? el("code", part) : part);
  $("#notices").hidden = all.length === 0;
  show("#notices summary", plural(all.length, "notice"));
  show("#notices ul", all.map((text) => el("li", el("p", markCommands(text)))));
}

function headline() {
  if (isStale()) return condition("State unknown", "plain", "The page has no recent status.");
  const { assessment, active, answered_by, epoch, lease_left_ms } = state.status;
  const [level, tone] = [assessment.level.toUpperCase(), LEVEL_TONES[assessment.level]];
  const { alone, heard_active, tie_breaker } = state.status;
  if (heard_active) {
    return condition(`${level}: ${heard_active} is active`, tone, `${answered_by} only hears its beacon.`);
  }
  if (!active) {
    return condition(`${level}: No ATM is known to be active`, tone, `As seen by ${answered_by}.`);
  }
  const lease = `Lease valid for ${formatDuration(lease_left_ms)} · epoch ${epoch}`;
  const promise = tie_breaker?.address ? ` · tie-breaker ${tie_breaker.address}; ${tie_breaker.promise}` : "";
  return condition(`${level}: ${active} ${alone ? "serves alone" : "is active"}`, tone, lease + promise);
}

function summary() {
  const { atms, servers, connections, unreplicated_connections } = state.status;
  const { word, tone, reason } = headline();
  const figure = (name, value) => el("div", el("dt.note", name), el("dd", value));
  const share = (all) => {
    const well = all.filter((c) => c.tone !== "bad").length;
    return el(well < all.length ? "span.bad" : "span", `${well} of ${all.length}`);
  };
  return [
    el("div", el("h1", { "aria-live": "polite" }, el(`span.dot.${tone}`), word), note(reason)),
    el("dl",
      figure("ATMs up", share(atms.map(judgeAtm))),
      figure("Servers up", share(servers.map(judgeServer))),
      figure("Connections", formatCount(connections)),
      figure("Not yet replicated", formatCount(unreplicated_connections))),
    actionButton("operator", "Switch over", askSwitchover, { enabled: successors().length > 0 }),
  ];
}

function renderMap() {
  const { virtual_hosts, atms, servers, active, connections } = state.status;
  const rateOf = (matches) => sum(state.paths.filter(matches).map((p) => p.frames_per_second));
  const clients = {
    id: "clients", name: "Clients", tone: "plain", details: [plural(connections, "connection")],
  };
  const vipNodes = virtual_hosts.flatMap((host) => host.addresses.map((vip) => {
    const services = host.services.filter((service) => service.vip === vip);
    const floating = host.floating.find(({ address }) => address === vip);
    const uses = services.map(({ name }) => name);
    if (floating?.holder) uses.push(`floating, on ${floating.holder}`);
    return {
      id: `vip-${host.name}-${vip}`, name: vip, ...judgeVip(vip, services, floating),
      details: [host.name !== vip && host.name, uses.join(", ")],
      rate: rateOf((path) => path.vip.replace(/^\[|\]?:[^:]*$/g, "") === vip),
    };
  }));
  const atmNodes = atms.map((atm) => ({
    id: `atm-${atm.name}`, name: atm.name, ...judgeAtm(atm),
    details: [
      atm.interfaces.map((iface) => `${iface.interface} ${iface.addresses[0] ?? ""}`).join(", "),
      ...atm.tracked.map((check) => `${check.name}: ${check.state}`),
    ],
  }));
  const serverNodes = servers.map((server) => {
    const load = plural(sum(server.services.map((offer) => offer.connections)), "connection");
    return {
      id: `to-${server.name}`, name: server.name, ...judgeServer(server),
      details: [`${endpoint(server)} · ${load}`],
      rate: rateOf((path) => path.server === server.name),
    };
  });
  show("#nodes", mapColumn("From", [clients]), mapColumn("Virtual addresses", vipNodes),
    mapColumn("ATMs", atmNodes), mapColumn("Servers", serverNodes));

  const hub = atmNodes.find((atm) => atm.name === active);
  const total = sum(vipNodes.map((vip) => vip.rate));
  const idleFirst = [...serverNodes].sort((a, b) => a.rate - b.rate); // Busy lines lie on top.
  show("#lines",
    vipNodes.map((vip) => mapLine(clients, vip, total)),
    hub && vipNodes.map((vip) => mapLine(vip, { ...hub, rate: total }, total)),
    hub && idleFirst.map((server) => mapLine(hub, server, total)));
}

function mapColumn(title, nodes) {
  const draw = (node) => el(`li.node.${node.tone}`, { id: node.id },
    el("div.bar", el("strong", node.name), node.word && badge(node)),
    node.details.map((detail) => note(detail)),
    el("p", node.reason));
  return el("section", el("h3", title), el("ul", nodes.map(draw)));
}

/** Draws a line between two laid-out nodes, labelled with the frame rate into `to`. */
function mapLine(from, to, total) {
  const origin = $("#map").getBoundingClientRect();
  const [a, b] = [from, to].map(({ id }) => {
    const { left, right, top, height } = document.getElementById(id).getBoundingClientRect();
    return { left: left - origin.x, right: right - origin.x, y: top + height / 2 - origin.y };
  });
  const bend = a.right + (b.left - a.right) / 3;
  const d = b.left > a.right
    ? `M${a.right} ${a.y} C${bend} ${a.y} ${a.right + 8} ${b.y} ${bend + 20} ${b.y} H${b.left}`
    : `M${a.left} ${a.y + 12} H12 q-8 0 -8 8 V${b.y - 8} q0 8 8 8 H${b.left}`;
  const isKnown = leaseHolder() && !isStale() && !state.failures.traffic;
  const isBroken = to.tone === "bad" || !leaseHolder();
  const flowTone = isKnown && to.rate > 0 ? "accent" : "plain";
  return el(`g.${isBroken ? "bad" : flowTone}`, { "data-to": to.name },
    el("path", { d, "stroke-width": 1.25 + 2 * Math.min(1, to.rate / (total || 1)) }),
    el("text", { x: b.left - 7, y: b.y - 7 }, isKnown ? `${formatRate(to.rate)}/s` : "?"));
}

// The verdicts of frames that were served. All others are reasons for dropping one.
const FORWARDED = ["transmit", "deliver", "relayed", "held-released"];
const REPLIED = ["replied", "reset", "fragmentation-needed", "time-exceeded"];
// These frames are also counted under another verdict, or belong to the host.
const NOT_PLOTTED = ["offloaded", "bypassed", "held", "host"];

/** Returns a series for served frames, and one for each of the commonest reasons for a drop. */
function verdictSeries() {
  const totals = new Map();
  for (const [name, rate] of state.samples.flatMap((sample) => Object.entries(sample.verdicts))) {
    if (rate > 0) totals.set(name, (totals.get(name) ?? 0) + rate);
  }
  [...FORWARDED, ...REPLIED, ...NOT_PLOTTED].forEach((name) => totals.delete(name));
  const [first, second, ...rest] = [...totals.keys()].sort((a, b) => totals.get(b) - totals.get(a));
  const series = (name, tone, verdicts) =>
    ({ name, tone, read: (sample) => sum(verdicts.map((v) => sample.verdicts[v] ?? 0)) });
  return [
    series("forwarded", "accent", FORWARDED),
    series("replied", "teal", REPLIED),
    first && series(`dropped: ${first}`, "bad", [first]),
    second && series(`dropped: ${second}`, "warn", [second]),
    rest.length > 0 && series("dropped: other", "violet", rest),
  ].filter(Boolean);
}

function plot(id, title, series) {
  const { samples } = state;
  if (samples.length === 0) return card(id, title, null, note("No samples yet."));
  const latest = samples.at(-1);
  const end = Math.max(clusterNow(), latest.at_unix_ms);
  const span = spanSince(samples[0].at_unix_ms, HOUR_MS);
  const shown = samples.filter((sample) => sample.at_unix_ms >= end - span);
  const peak = Math.max(2, ...series.flatMap(({ read }) => shown.map(read)));
  const magnitude = 10 ** Math.floor(Math.log10(peak));
  const top = magnitude * [1, 2, 3, 4, 6, 8, 10].find((step) => step * magnitude >= peak);

  const x = (sample) => (100 - (100 * (end - sample.at_unix_ms)) / span).toFixed(2);
  const y = (value) => (100 - (100 * value) / top).toFixed(1);
  const draw = ({ tone, read }) => splitAtGaps(shown).map((run) => {
    const d = `M${run.map((sample) => `${x(sample)} ${y(read(sample))}`).join("L")}`;
    return el(`g.${tone}`, el("path.area", { d: `${d}V100H${x(run[0])}` }), el("path.line", { d }));
  });
  const isCurrent = !isStale() && end - latest.at_unix_ms < 2 * SAMPLE_GAP_MS;
  const legend = ({ name, tone, read }) => el("li", el(`span.dot.${tone}`), `${name} `,
    el("strong", isCurrent ? formatRate(read(latest)) : "?"));
  const frame = {
    viewBox: "0 0 100 100", preserveAspectRatio: "none",
    role: "img", "aria-label": `${title}: at most ${formatRate(peak)}`,
  };
  return card(id, title, note(`last ${formatDuration(span)}`),
    el("div.plot",
      el("div.axis.y", [top, top / 2, 0].map((value) => el("span", formatRate(value)))),
      el("svg", frame, el("path.grid", { d: "M0 0H100M0 50H100M0 100H100" }), series.map(draw)),
      el("div.axis.x", [span, span / 2, 0].map((ago) => el("time", formatClock(end - ago))))),
    el("ul.row.note", series.map(legend)));
}

function splitAtGaps(samples) {
  const runs = [];
  samples.forEach((sample, i) => {
    if (i === 0 || sample.at_unix_ms - samples[i - 1].at_unix_ms > SAMPLE_GAP_MS) runs.push([]);
    runs.at(-1).push(sample);
  });
  return runs;
}

// Each phase, and the field of FailoverTimeline that holds its end.
const PHASES = [
  ["Detection and election", "elected_at_ns"],
  ["Commit the new epoch", "committed_at_ns"],
  ["Load the table", "table_at_ns"],
  ["Wait for older leases", "wait_until_ns"],
  ["Take the lease", "claimed_at_ns"],
  ["Announce the VIPs", "first_arp_at_ns"],
];

function failoverCard() {
  const timeline = state.status.last_failover;
  if (!timeline?.elected_at_ns) return card("failover", "Last failover", null, note("Not known."));
  const start = Math.min(timeline.last_contact_at_ns || Infinity, timeline.elected_at_ns);
  const end = Math.max(...PHASES.map(([, field]) => timeline[field]));
  const between = (from, to) => formatDuration(Math.max(0, to - from) / 1e6);
  let reached = start;
  const phases = PHASES.map(([name, field]) => {
    const from = reached;
    reached = Math.max(reached, timeline[field]);
    return el("li", el("span", name),
      strip(start, end, timeline[field] ? [{ from, to: reached, tone: "accent" }] : []),
      el("span.note", timeline[field] ? between(from, reached) : "–"));
  });
  const began = formatTime((timeline.now_unix_ns - (timeline.now_ns - start)) / 1e6);
  const took = timeline.first_arp_at_ns ? `took ${between(start, end)}` : "under way";
  return card("failover", "Last failover", note(`epoch ${timeline.epoch} · ${began} · ${took}`),
    el("ol.phases", phases),
    note(timeline.first_forward_at_ns
      ? `The first packet was forwarded after ${between(start, timeline.first_forward_at_ns)}.`
      : "No packet has been forwarded yet."));
}

// ---- Servers

function renderServers() {
  const { virtual_hosts, servers } = state.status;
  const heads = ["Service", "Virtual host", "Ports", "Scheduler", "Connections", "Servers"];
  const rows = virtual_hosts.flatMap((host) => host.services.map((service) => [
    el("strong", service.name),
    [host.name, host.name !== service.vip && note(service.vip)],
    `${service.protocol} ${service.ports}`,
    service.scheduler,
    formatCount(service.connections),
    badge(judgeService(service)),
  ]));
  show("#view-servers",
    card("services", "Services", null, table("services", heads, rows)), servers.map(serverCard));
}

function serverCard(server) {
  const knownSince = state.events.find((event) => event.at_unix_ms)?.at_unix_ms ?? clusterNow();
  const span = spanSince(knownSince, 24 * HOUR_MS);
  const heads = ["Service", "State", "Weight", "Connections", `Last ${formatDuration(span)}`];
  const rows = server.services.map((offer) => {
    const { name, weight, weight_configured, connections } = offer;
    const judged = judgeOffer(server, offer);
    return [
      name,
      [badge(judged), note(judged.reason)],
      [weight, weight !== weight_configured && note(`${weight_configured} configured`)],
      formatCount(connections),
      healthHistory(server, offer, knownSince, span),
    ];
  });
  const isOut = server.services.some((offer) => offer.mode !== "enabled");
  const title = el("span.row", server.name, badge(judgeServer(server)),
    el("span.note", `${endpoint(server)} · ${server.method}`));
  const actions = el("div.row", { role: "group", "aria-label": server.name },
    actionButton("viewer", "Explain", () => explainServer(server)),
    actionButton("operator", "Weight", () => askWeight(server)),
    actionButton("operator", "Drain", () => askDrain(server)),
    actionButton("operator", "Enable", () => askEnable(server), { enabled: isOut }));
  return card(`server-${server.name}`, title, actions,
    el("p.warn", server.report?.stale ? "Its server agent has stopped reporting." : server.report?.error),
    table("offers", heads, rows));
}

/** Returns the times in which a service of a server was down, as the events record them. */
function findOutages(server, offer, knownSince) {
  const outages = [];
  const failing = new Set(); // The ping, and the check at each VIP, fail independently.
  for (const { kind, server: name, service, text, at_unix_ms } of state.events) {
    const direction = kind.match(/^(?:server|service)-(up|down)$/)?.[1];
    if (!direction || name !== server.name || (service && service !== offer.name)) continue;
    const check = service + (text.match(/^at \S+:/)?.[0] ?? "");
    if (direction === "down") {
      if (failing.size === 0) outages.push({ from: at_unix_ms, to: at_unix_ms, reason: text });
      failing.add(check);
    } else {
      if (outages.length === 0) outages.push({ from: knownSince, reason: "down" });
      outages.at(-1).to = at_unix_ms;
      failing.delete(check);
    }
  }
  const down = server.down ?? offer.down;
  if (down) {
    if (failing.size === 0) outages.push({ from: down.since_unix_ms, reason: down.reason });
    outages.at(-1).to = clusterNow();
  }
  return outages;
}

function healthHistory(server, offer, knownSince, span) {
  const now = state.statusAt + state.clockOffset;
  const outages = findOutages(server, offer, knownSince).filter(({ to }) => to > now - span);
  const parts = outages.map(({ from, to, reason }) =>
    ({ from, to, tone: "bad", title: `${formatTime(from)}: ${reason}` }));
  return [
    strip(now - span, now, [{ from: knownSince, to: now, tone: "good" }, ...parts]),
    note(outages.length > 0
      ? `${plural(outages.length, "outage")}, last from ${formatTime(outages.at(-1).from)}`
      : "no outage recorded"),
  ];
}

// ---- Events

function renderEvents() {
  const words = $("#filter").value.toLowerCase().split(/\s+/);
  const matches = ({ kind, server, service, text }) =>
    words.every((word) => `${kind} ${server} ${service} ${text}`.toLowerCase().includes(word));
  show("#event-list", eventList(state.events.filter(matches)));
}

function eventTone(kind) {
  if (kind.endsWith("-down")) return "bad";
  if (kind === "config-reverted") return "warn";
  if (kind.endsWith("-up")) return "good";
  return ["active", "switchover"].includes(kind) ? "accent" : "plain";
}

function eventList(events) {
  const draw = ({ at_unix_ms, kind, server, service, text }) => el("li",
    el("time.note", formatTime(at_unix_ms)),
    el("span.kind", badge({ word: kind, tone: eventTone(kind) })),
    el("p", server && el("strong", `${server} ${service} `), text));
  return events.length > 0 ? el("ol.list", events.map(draw).reverse()) : note("No events.");
}

// ---- Dialogs

function openDialog(title, ...body) {
  $("dialog").replaceChildren(el("div.stack", el("h2", { id: "question" }, title), body));
  $("dialog").showModal();
}

function closeButton(label) {
  return el("button", { type: "button", onclick: () => $("dialog").close() }, label);
}

function choice(label, name, options) {
  const draw = ([value, text]) => el("option", { value }, text);
  return el("label", label, el("select", { name }, options.map(draw)));
}

/** Opens a confirmation dialog. `act` gets the field values and returns a message to show. */
function ask(title, verb, fields, act) {
  const failure = el("p.bad", { role: "alert" });
  const submit = el("button.primary", verb);
  const onsubmit = async (event) => {
    event.preventDefault();
    const isOpen = () => submit.isConnected && $("dialog").open;
    submit.disabled = true;
    try {
      showToast(await act(Object.fromEntries(new FormData(event.target))));
      if (isOpen()) $("dialog").close();
    } catch (error) {
      if (isOpen()) failure.textContent = error.message;
      else showToast(error.message);
      submit.disabled = error.status === 409; // After a conflict, the dialog must be reopened.
    }
    render();
  };
  const comment = el("input", { name: "comment", maxlength: 200, autocomplete: "off" });
  openDialog(title, el("form", { onsubmit }, fields, el("label", "Comment (optional)", comment),
    failure, el("div.row", submit, closeButton("Cancel"))));
}

/** Asks for a new admin state. The request fails if the cluster changes in the meantime. */
function askAdminState(server, title, verb, fields, makeRequest) {
  const target = { server: server.name, expected_revision: state.status.revision };
  const services = [["", "All services"], ...server.services.map(({ name }) => [name, name])];
  ask(title, verb, [fields, choice("Service", "service", services)], async (values) => {
    const answer = await change("SetServerState", { ...target, ...values, ...makeRequest(values) });
    const load = `${server.name} ${values.service} has ${plural(answer.connections, "connection")}`;
    return answer.changed ? `Done. ${load}.` : "Nothing changed.";
  });
}

function askDrain(server) {
  askAdminState(server, `Drain ${server.name}`, "Drain", [
    note("Existing connections are kept."),
    choice("New connections", "action", [
      ["drain", "Only from its sticky clients"],
      ["drain-all", "None: sticky clients move too"],
      ["disable", "None: mark it as disabled"],
    ]),
  ], ({ action }) => ({ action }));
}

function askEnable(server) {
  askAdminState(server, `Enable ${server.name}`, "Enable",
    note("It gets new connections while it passes its checks."), () => ({ action: "enable" }));
}

function askWeight(server) {
  const input = el("input", { name: "weight", type: "number", min: 0, max: 65535 });
  askAdminState(server, `Weight of ${server.name}`, "Set weight",
    el("label", "Weight (leave empty for the configured weight)", input),
    ({ weight }) => ({ action: "weight", weight: weight === "" ? null : Number(weight) }));
}

function successors() {
  return leaseHolder() ? state.status.atms.filter((atm) => judgeAtm(atm).word === "backup") : [];
}

function askSwitchover() {
  const { active, epoch } = state.status;
  const names = successors().map(({ name }) => [name, name]);
  ask(`Switch over from ${active}`, "Switch over", [
    note("Another ATM becomes active. Existing connections are kept."),
    choice("To", "to", [["", "The backup that is most up to date"], ...names]),
  ], async (values) => {
    const { to, elapsed_ms } = await change("Failover", { ...values, epoch });
    return `${to} took over in ${formatDuration(elapsed_ms)}.`;
  });
}

async function explainServer({ name }) {
  const body = el("div.stack", { "aria-live": "polite" }, note("Counting packets…"));
  openDialog(`Does ${name} get connections?`, body, el("div.row", closeButton("Close")));
  const draw = ({ service, topic, effect, text }) => el("li",
    el("span.kind", badge({ word: topic, tone: EFFECT_TONES[effect] ?? "plain" })),
    el("p", service && el("strong", `${service} `), text));
  try {
    const { conclusions, facts } = await call("ExplainServer", { server: name });
    body.replaceChildren(
      el("div", conclusions.map((text) => el("p", text))), el("ul.list", facts.map(draw)));
  } catch (error) {
    body.replaceChildren(el("p.bad", error.message));
  }
}

// ---- Configuration

const editor = $("#source");
const isEdited = () => state.config !== null && editor.value !== state.config.source;
const isOutdated = () => state.status?.config_version > state.config.version;

/** Makes `config` the version to compare with, and puts `text` into the editor. */
function startEditing(config, text = config.source) {
  state.config = { ...config, source: config.source.replaceAll("\r\n", "\n") };
  editor.value = text;
  scheduleCheck();
}

let checkTimer;
function scheduleCheck() {
  state.check = null;
  clearTimeout(checkTimer);
  if (isEdited()) checkTimer = setTimeout(checkSource, TYPING_PAUSE_MS);
  renderSoon();
}

async function checkSource() {
  const source = editor.value;
  const check = await call("ApplyConfig", { source, dry_run: true }).catch((error) => ({ error }));
  if (source !== editor.value) return;
  state.check = check;
  if (check.error?.isTemporary) checkTimer = setTimeout(checkSource, POLL_MS);
  renderSoon();
}

function renderConfiguration() {
  if (!state.config) return;
  editor.readOnly = !hasRole("admin");
  show("#version", `version ${state.config.version}`, isEdited() && ", edited",
    editor.readOnly && " · only an admin may change it");
  show("#gutter", editor.value.split("\n").map((_, i) => i + 1).join("\n"));
  show("#review", hasRole("admin") && changesCard(), versionsCard());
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
    el(`p.${tone}`, text));
  if (!state.check) return draw("plain", "Checking…");
  const { error, warnings, members } = state.check;
  if (error?.violations.length === 0) return draw("bad", error.message);
  if (error) {
    return error.violations.map(({ field, description }) =>
      draw("bad", description, ...field.split(":").slice(1).map(Number)));
  }
  return [
    draw("good", "The configuration is valid."),
    warnings.map((w) => draw("warn", `Warning: ${w.message}\n${w.hint}`, w.line, w.column)),
    members.map((text) => draw("warn", text)),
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

function replaceText({ source }) {
  if (!isEdited() || confirm("Discard your changes?")) startEditing(state.config, source);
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
  const request = { source: editor.value, expected_version: state.config.version };
  const seconds = el("input", { name: "seconds", type: "number", min: 1, max: 86400, value: 60 });
  const fields = state.check.members.length > 0 ? note("A membership change cannot be reverted automatically.") : [
    el("label", "Revert unless confirmed within this many seconds", seconds),
    note("Leave it empty to apply the change without confirmation."),
  ];
  ask("Apply the configuration", "Apply", fields, async ({ seconds = 0, comment }) => {
    const confirm_within_ms = 1000 * Number(seconds);
    const { version } = await change("ApplyConfig", { ...request, comment, confirm_within_ms });
    // Mark the text as saved, so that the next poll loads the new version.
    state.config.source = request.source;
    scrollTo(0, 0);
    return `Version ${version} is applied.`;
  });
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

// ---- The page

const VIEWS = {
  overview: renderOverview,
  servers: renderServers,
  events: renderEvents,
  configuration: renderConfiguration,
};

function render() {
  const { session, refusal, status } = state;
  $("#sign-in").hidden = session !== null || refusal === null;
  show("#refusal", refusal);
  show("#who", session && [`${session.who} `, badge({ word: session.role, tone: "plain" })]);
  show("#contact", session && isStale() && contactBanner());
  if (!status) return;

  document.title = `${headline().word} · ATM console`;
  document.body.classList.toggle("stale", isStale());
  show("#unconfirmed", status.pending_confirmation && unconfirmedBanner(status.pending_confirmation));
  show("#failures", !isStale() && Object.entries(state.failures).map(failureBanner));
  const current = Object.keys(VIEWS).find((view) => location.hash === `#${view}`) ?? "overview";
  $("nav").hidden = false;
  for (const view of Object.keys(VIEWS)) {
    $(`#view-${view}`).hidden = view !== current;
    $(`nav [href="#${view}"]`).setAttribute("aria-current", view === current && "page");
  }
  VIEWS[current]();
}

/** Draws once for answers that arrive together. */
let renderTimer = null;
function renderSoon() {
  renderTimer ??= setTimeout(() => {
    renderTimer = null;
    render();
  }, 50);
}

async function followAddress() {
  const ticket = location.hash.match(/^#ticket=(.+)/)?.[1];
  if (ticket) history.replaceState(null, "", "/");
  if (ticket || !state.session) await signIn(ticket);
  render();
}

addEventListener("hashchange", followAddress);
addEventListener("resize", render);
addEventListener("beforeunload", (event) => isEdited() && event.preventDefault());
editor.addEventListener("input", scheduleCheck);
editor.addEventListener("scroll", () => $("#gutter").scrollTo(0, editor.scrollTop));
$("#filter").addEventListener("input", render);

await followAddress();
Object.keys(FEEDS).forEach(poll);
setInterval(renderSoon, POLL_MS); // Shows stale data as such even if every call hangs.
