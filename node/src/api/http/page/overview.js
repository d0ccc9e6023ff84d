// The overview: the assessment, the map of the traffic, the plots and the last failover.

import {
  LEVEL_TONES, addressesOf, cluster, condition, conditionOf, countConnections, describeEvidence,
  describePlace, hasOnlyFloating, hasRates, ifKnown, isProblem, perSecond, problemsFirst,
} from "./cluster.js";
import { askSwitchover, successors } from "./dialogs.js";
import {
  $, HOUR_MS, actionButton, badge, card, el, endpoint, formatBytes, formatClock, formatCount,
  formatDuration, formatRate, formatTime, limit, listSome, note, plural, prose, show, spanSince,
  strip, sum, table, viewLink,
} from "./elements.js";
import { eventList } from "./events.js";
import { call, clusterNow, feeds, isStale, state } from "./session.js";

const SAMPLE_GAP_MS = 5000; // Samples come every 2 s. A plot does not bridge a longer gap.

// A column of the map with more entries than this has one box for each condition.
const VIP_BOXES_MAX = 4;
const SERVER_BOXES_MAX = 5;

// The numbers of rows that are shown before "Show more".
const ADDRESSES_FIRST = 10;
const MOVES_FIRST = 5;

feeds.traffic = async () => {
  const after_unix_ms = state.samples.at(-1)?.at_unix_ms ?? 0;
  const { samples, paths } = await call("GetTraffic", { after_unix_ms });
  const all = [...state.samples, ...samples];
  state.samples = all.filter((sample) => sample.at_unix_ms > all.at(-1).at_unix_ms - HOUR_MS);
  state.paths = paths;
};

export function renderOverview() {
  show("#summary", summary());
  renderNotices();
  const isBalancing = !hasOnlyFloating();
  $("#flow").hidden = !isBalancing;
  if (isBalancing) renderMap();
  renderPlots(isBalancing);
  show("#floating", floatingCard(), !isBalancing && checksCard());
  show("#forwarders", forwardersCard());
  show("#panels",
    failoverCard(),
    isBalancing
      ? card("latest", "Latest events", allEvents(), eventList(state.events.slice(-4)))
      : movesCard());
}

/** The host's own kernel serves a floating address, so the ATM sees only its packets pass. */
function renderPlots(isBalancing) {
  show("#plots",
    plot("connections", "Connections", [
      isBalancing && { name: "live", tone: "accent", read: (sample) => sample.connections },
      { name: "new per second", tone: "teal", read: (sample) => sample.opened_per_second },
    ].filter(Boolean)),
    plot("bytes", "Bytes per second", byteSeries(), formatBytes),
    isBalancing && plot("verdicts", "Frames per second", verdictSeries()));
}

/** Lists the floating addresses, each with its owner and the state of its ports. */
function floatingCard() {
  const all = problemsFirst(cluster().vips.filter((vip) => vip.floating));
  const [shown, more] = limit("floating", all, ADDRESSES_FIRST, "address");
  const describePort = ({ closed_ports }, evidence) => [
    el("p", el("strong", evidence.port > 0 ? `tcp ${evidence.port} ` : "address only "),
      evidence.failure || describeEvidence([evidence])),
    closed_ports.filter(({ port }) => port === evidence.port)
      .map(({ atm, failure }) => el("p.warn", `closed on ${atm}: ${failure}`)),
  ];
  const row = ({ name, host, floating, ...vip }) => [
    [el("strong", `${name}/${floating.prefix_length}`), !host.startsWith(name) && note(host)],
    [badge(vip), note(vip.reason)],
    floating.holder || (state.status.assessment.cut_off ? "unknown" : "none"),
    floating.evidence.map((evidence) => describePort(floating, evidence)),
    [`${perSecond(vip.bytesIn, formatBytes)} in, ${perSecond(vip.bytesOut, formatBytes)} out`,
      note(`${perSecond(vip.opened)} new connections`)],
  ];
  return all.length > 0 && card("addresses", "Floating addresses", null,
    table("atms", ["Address", "State", "Owner", "Ports", "Traffic"], shown.map(row)), more);
}

/** Lists the ATMs with their tracked checks. */
function checksCard() {
  const describeCheck = ({ name, state: word, reason }) => [
    el("p.row", name, badge({ word, tone: { up: "good", down: "bad" }[word] ?? "warn" })),
    note(reason),
  ];
  const row = (atm) => [
    el("strong", atm.name),
    [badge(conditionOf(atm)), note(conditionOf(atm).reason)],
    atm.tracked.length > 0 ? atm.tracked.map(describeCheck)
      : note(atm.reachable ? "none" : "unknown"),
  ];
  return card("checks", "ATMs", null,
    table("atms", ["ATM", "State", "Tracked checks"], state.status.atms.map(row)));
}

const allEvents = () => el("a", { href: "#events" }, "All events");

function movesCard() {
  const latestFirst = [...state.status.history.moves].reverse();
  const [shown, more] = limit("moves", latestFirst, MOVES_FIRST, "move");
  return card("moves", "Past moves", allEvents(), eventList(shown.reverse()), more);
}

function renderNotices() {
  const { assessment, notices } = state.status;
  const all = [...new Set([...assessment.problems.map(({ text }) => text), ...notices])];
  $("#notices").hidden = all.length === 0;
  show("#notices summary", plural(all.length, "notice"));
  // In a large cluster, many notices are alike, and would push the plots off the first screen.
  const first = cluster().servers.length > SERVER_BOXES_MAX ? 2 : 8;
  const [shown, more] = limit("notices", all, first, "notice");
  const draw = (text) => el("li", el("p", prose(text)));
  show("#notice-list", el("ul.list", shown.map(draw)), more);
}

export function headline() {
  if (isStale()) return condition("State unknown", "plain", "The page has no recent status.");
  const { level, headline: verdict } = state.status.assessment;
  return condition(`${level.toUpperCase()}: ${verdict}`, LEVEL_TONES[level], describeActive());
}

function describeActive() {
  const { active, alone, answered_by, config_version, heard_active, tie_breaker } = state.status;
  if (heard_active) return `${heard_active} is active; ${answered_by} only hears its ARP frames.`;
  if (!active) return `No ATM is known to be active, as seen by ${answered_by}.`;
  return [
    `${active} ${alone ? "serves alone" : "is active"}`, `Configuration version ${config_version}`,
    tie_breaker?.address && `tie-breaker ${tie_breaker.address}; ${tie_breaker.promise}`,
  ].filter(Boolean).join(" · ");
}

function summary() {
  const { atms, connections, unreplicated_connections } = state.status;
  const { word, tone, reason } = headline();
  const figure = (name, value) => el("div", el("dt.note", name), el("dd", value));
  const share = (listed) => {
    const all = listed.filter((c) => c.word !== "removed");
    if (all.length > 0 && all.every((c) => c.word === "unknown")) return "unknown";
    const well = all.filter((c) => c.tone !== "bad").length;
    return el(well < all.length ? "span.bad" : "span",
      `${formatCount(well)} of ${formatCount(all.length)}`);
  };
  return [
    el("div", el("h1", { "aria-live": "polite" }, el(`span.dot.${tone}`), word), note(reason)),
    el("dl",
      figure("ATMs up", share(atms.map(conditionOf))),
      hasOnlyFloating() ? figure("Addresses up", share(cluster().vips)) : [
        figure("Servers up", share(cluster().servers)),
        figure("Connections", ifKnown(connections)),
        figure("Not yet replicated", ifKnown(unreplicated_connections)),
      ]),
    actionButton("operator", "Switch over", askSwitchover, { enabled: successors().length > 0 }),
  ];
}

function renderMap() {
  const { atms, connections, shares } = state.status;
  const { vips, servers } = cluster();
  const clients = {
    id: "clients", name: "Clients", tone: "plain", details: [countConnections(connections)],
  };
  const vipNodes = group(vips, VIP_BOXES_MAX, "services", "VIP", (vip) => {
    const uses = listSome(vip.services.map(({ name }) => name));
    const evidence = [...vip.services.map((it) => it.evidence), ...vip.floating?.evidence ?? []];
    const details =
      [vip.host !== vip.name && vip.host, uses, describePlace(vip), describeEvidence(evidence)];
    return { ...vip, id: `vip-${vip.host}-${vip.name}`, details };
  });
  const atmNodes = atms.map((atm) => ({
    id: `atm-${atm.name}`, name: atm.name, ...conditionOf(atm),
    details: [
      atm.interfaces.map((iface) => `${iface.interface} ${iface.addresses[0] ?? ""}`).join(", "),
      ...atm.tracked.map((check) => `${check.name}: ${check.state}`),
    ],
  }));
  const serverNodes = group(servers, SERVER_BOXES_MAX, "servers", "server", (server) => ({
    ...server, id: `to-${server.name}${server.removed ? " removed" : ""}`,
    details: [`${endpoint(server)} · ${countConnections(server.connections)}`],
  }));
  show("#nodes", mapColumn("From", [clients]), mapColumn("Virtual addresses", vipNodes),
    mapColumn("ATMs", atmNodes), mapColumn("Servers", serverNodes));

  const total = sum(vipNodes.map((vip) => vip.rate));
  const rateOf = ({ name }) => shares.find(({ atm }) => atm === name)?.packets_per_second ?? 0;
  const hubsOf = (vip) => atmNodes
    .filter(({ name }) => vip.atms.includes(name))
    .map((atm) => ({ ...atm, rate: rateOf(atm) }));
  const hubs = hubsOf({ atms: vipNodes.flatMap((vip) => vip.atms) });
  const idleFirst = [...serverNodes].sort((a, b) => a.rate - b.rate); // Busy lines lie on top.
  show("#lines",
    vipNodes.map((vip) => mapLine(clients, vip, total)),
    vipNodes.map((vip) => hubsOf(vip).map((hub) => mapLine(vip, hub, total))),
    idleFirst.map((server) =>
      (server.rate > 0 ? hubs : hubs.slice(0, 1)).map((hub) => mapLine(hub, server, total))));
}

/** Lists each ATM's share, addresses and BGP session, if the cluster has any of those. */
function forwardersCard() {
  const { atms, shares } = state.status;
  const total = sum(shares.map((share) => share.packets_per_second));
  const describeShare = ({ name }) => {
    const share = shares.find(({ atm }) => atm === name);
    if (!share || share.error) return note(share?.error ?? "none");
    const percent = total > 0 ? (100 * share.packets_per_second) / total : 0;
    const parts = hasRates() && percent > 0 ? [{ from: 0, to: percent, tone: "accent" }] : [];
    return [strip(0, 100, parts), note([
      hasRates() ? `${percent.toFixed(0)} %` : "?", perSecond(share.bytes_per_second, formatBytes),
      plural(share.connections, "connection"),
    ].join(" · "))];
  };
  const describeSession = ({ bgp }) => bgp && [
    badge({ word: bgp.state, tone: bgp.state === "established" && !bgp.error ? "good" : "bad" }),
    note(bgp.error || `with ${bgp.peer}`),
  ];
  const some = (id, all, noun) => {
    const [shown, more] = limit(id, all, 3, noun);
    return all.length > 0 ? [shown.join(", "), more] : note("none");
  };
  const held = (atm) => addressesOf(atm).map(({ address }) => address);
  const hasBgp = atms.some((atm) => atm.bgp);
  const columns = [
    shares.length > 1 && ["Share of the packets", describeShare],
    shares.length > 1 && ["Addresses", (atm) => some(`held ${atm.name}`, held(atm), "address")],
    hasBgp && ["BGP session", describeSession],
    hasBgp && ["Routes", (atm) => some(`routes ${atm.name}`, atm.bgp?.routes ?? [], "route")],
  ].filter(Boolean);
  const row = (atm) => [
    el("span.row", el("strong", atm.name), badge(conditionOf(atm))),
    ...columns.map(([, describe]) => describe(atm)),
  ];
  return columns.length > 0 && (hasBgp || !hasOnlyFloating()) && card("atms", "ATMs", null,
    table("atms", ["ATM", ...columns.map(([head]) => head)], atms.map(row)));
}

/**
 * Returns the boxes of a column: one for each entry or, if there are more than `most`, one for all
 * entries of a colour. Each box links to its entries in `view`, where problems come first.
 */
function group(entries, most, view, noun, describe) {
  const single = (entry) =>
    ({ ...describe(entry), title: viewLink(view, { q: entry.name }, entry.name) });
  if (entries.length <= most) return entries.map(single);
  const classes = [["bad"], ["warn"], ["good", "plain"]];
  return classes.flatMap((tones) => {
    const same = entries.filter(({ tone }) => tones.includes(tone));
    if (same.length <= 1) return same.map(single);
    const [first] = same;
    const words = new Set(same.map(({ word }) => word));
    const mixed = { bad: "failing", warn: "limited" }[tones[0]] ?? "up";
    const name = plural(same.length, noun);
    return {
      id: `${view}-${tones[0]}`, name, title: viewLink(view, {}, name),
      word: words.size === 1 ? first.word : mixed, tone: tones[0],
      rate: sum(same.map(({ rate }) => rate)), atms: same.flatMap(({ atms }) => atms ?? []),
      details: [isProblem(first)
        ? listSome(same.map(({ name }) => name))
        : countConnections(sum(same.map(({ connections }) => connections)))],
    };
  });
}

function mapColumn(title, nodes) {
  const draw = (node) => el(`li.node.${node.tone}`, { id: node.id },
    el("div.bar", el("strong", node.title ?? node.name), node.word && badge(node)),
    node.details.map((detail) => note(detail)),
    el("p.reason", { title: node.reason ?? "" }, prose(node.reason)));
  return el("section", el("h3", title), el("ul", nodes.map(draw)));
}

/** Draws a line between two laid-out nodes, labelled with the packet rate into `to`. */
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
  const isBroken = to.tone === "bad";
  const flowTone = hasRates() && to.rate > 0 ? "accent" : "plain";
  return el(`g.${isBroken ? "bad" : flowTone}`, { "data-to": to.name },
    el("path", { d, "stroke-width": 1.25 + 2 * Math.min(1, to.rate / (total || 1)) }),
    el("text", { x: b.left - 7, y: b.y - 7 }, perSecond(to.rate)));
}

function byteSeries() {
  const { servers } = cluster();
  const direct = servers.filter(({ method }) => method !== "nat").length;
  const out = direct > 0 ? "out, without direct replies" : "out";
  return [
    { name: "in", tone: "accent", read: (sample) => sample.bytes_in_per_second },
    direct > 0 && direct === servers.length
      ? { name: "replies bypass the ATMs" }
      : { name: out, tone: "teal", read: (sample) => sample.bytes_out_per_second },
  ];
}

// The verdicts of frames that were served. All others are reasons for dropping one.
const FORWARDED = ["transmit", "deliver", "relayed", "held-released"];
const REPLIED = ["replied", "reset", "challenge", "fragmentation-needed", "time-exceeded"];
// These frames are also counted under another verdict, or belong to the host.
const NOT_PLOTTED = ["offloaded", "bypassed", "held", "host", "probe"];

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

/** Plots the series. An entry without `read` is only a remark in the legend. */
function plot(id, title, entries, format = formatRate) {
  const series = entries.filter(({ read }) => read);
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
  const legend = ({ name, tone, read }) => el("li", read && el(`span.dot.${tone}`), `${name} `,
    read && el("strong", isCurrent ? format(read(latest)) : "?"));
  const frame = {
    viewBox: "0 0 100 100", preserveAspectRatio: "none",
    role: "img", "aria-label": `${title}: at most ${format(peak)}`,
  };
  return card(id, title, note(`last ${formatDuration(span)}`),
    el("div.plot",
      el("div.axis.y", [top, top / 2, 0].map((value) => el("span", format(value)))),
      el("svg", frame, el("path.grid", { d: "M0 0H100M0 50H100M0 100H100" }), series.map(draw)),
      el("div.axis.x", [span, span / 2, 0].map((ago) => el("time", formatClock(end - ago))))),
    el("ul.row.note", entries.map(legend)));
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
  ["Commit the takeover", "committed_at_ns"],
  ["Load the table", "table_at_ns"],
  ["Wait for older leases", "wait_until_ns"],
  ["Take the lease", "claimed_at_ns"],
  ["Announce the VIPs", "announced_at_ns"],
];

function failoverCard() {
  const timeline = state.status.last_failover;
  if (!timeline?.elected_at_ns) return card("failover", "Last failover", null, note("Not known."));
  const timeOf = (ns) => formatTime((timeline.now_unix_ns - (timeline.now_ns - ns)) / 1e6);
  if (timeline.kind === "start") {
    const since = `${state.status.active} began to serve at ${timeOf(timeline.claimed_at_ns)}`;
    return card("failover", "Last failover", null, note(`None since ${since}.`));
  }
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
  const took = timeline.announced_at_ns ? `took ${between(start, end)}` : "under way";
  const title = timeline.kind === "switchover" ? "Last switchover" : "Last failover";
  return card("failover", title, note(`${timeOf(start)} · ${took}`),
    el("ol.phases", phases),
    // ATMs that have leases of their own go on forwarding during a failover.
    state.status.shares.length <= 1 && !hasOnlyFloating() && note(timeline.first_forward_at_ns
      ? `The first packet was forwarded after ${between(start, timeline.first_forward_at_ns)}.`
      : "No packet has been forwarded yet."));
}
