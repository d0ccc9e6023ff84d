// The tree of VIPs, services and servers, and the list of servers. Both put problems first.

import {
  cluster, compareNames, conditionOf, countConnections, describePlace, ifKnown, isProblem,
  perSecond, problemsFirst,
} from "./cluster.js";
import { askDrain, askEnable, askWeight, explainServer } from "./dialogs.js";
import {
  $, HOUR_MS, actionButton, badge, card, el, endpoint, formatBytes, formatCount, formatDuration,
  formatRate, formatTime, isOpen, limit, listSome, missingWords, note, plural, prose, searchWords,
  show, spanSince, strip, sum, table, toggle, viewLink,
} from "./elements.js";
import { call, clusterNow, feeds, state } from "./session.js";

// The numbers of entries that are shown before "Show more".
const VIPS_FIRST = 25;
const SERVICES_FIRST = 10;
const MEMBERS_FIRST = 10;
const SERVERS_FIRST = 25;

// Up to this many VIPs or servers are open from the start. Of more, only the first problems are.
const OPEN_VIPS_MAX = 3;
const OPEN_SERVERS_MAX = 5;

/** The number of servers of all services that one status lists. 256 VIPs may share 1,000. */
export const MEMBERS_MAX = 5000;

// ---- Services

const TREE_HEADS = [
  "VIP, service, server", "State", "Weight", "Connections", "New", "Packets", "Bytes in",
  "Bytes out",
];

/** The VIPs that are open although the status does not list their servers. */
let unlisted = [];
/** The servers of the services that the status does not list, by SERVICE@VIP. */
let fetched = new Map();

const lacksMembers = (service) => service.members.length === 0 && service.servers_configured > 0;
const membersOf = (service) =>
  (lacksMembers(service) && fetched.get(service.id)) || service.members;

feeds.servers = async () => {
  const isNeeded = state.view === "services" && state.status
    && cluster().vips.some((vip) => vip.services.some(lacksMembers));
  if (!isNeeded) return;
  const found = new Map();
  // The search may name a server, whose services only the ATM can find then.
  for (const select of [$("#services-search").value.trim(), ...unlisted].filter(Boolean)) {
    const request = { select, members_max: 4 * MEMBERS_MAX };
    const status = await call("GetStatus", request).catch((error) => {
      if (error.status !== 404) throw error;
    });
    for (const { name, vip, members } of status?.virtual_hosts.flatMap((it) => it.services) ?? []) {
      if (members.length > 0) found.set(`${name}@${vip}`, members);
    }
  }
  fetched = found;
};

export function renderServices() {
  const { vips } = cluster();
  const words = searchWords("#services-search");
  const found = exactFirst(problemsFirst(vips.flatMap((vip) => searchVip(vip, words))), words);
  const [shown, more] = limit("vips", found, VIPS_FIRST, "VIP");
  unlisted = [];
  const groups = shown.map((vip, i) => {
    const isWanted = isProblem(vip) || words.includes(vip.name);
    const usual = found.length <= OPEN_VIPS_MAX || (isWanted && i < OPEN_VIPS_MAX);
    return vipRows(vip, isOpen(vip.name, usual));
  });
  const services = sum(vips.map((vip) => vip.services.length));
  show("#services-count", `${plural(vips.length, "VIP")} · ${plural(services, "service")}`);
  $("#direct").hidden = !shown.some((vip) => vip.isDirect);
  show("#tree", found.length === 0 ? note("No VIP, service or server matches.")
    : el("table.tree", el("thead", el("tr", TREE_HEADS.map((head) => el("th", head)))), groups),
  more);
}

/** Puts the entries first whose name is a search word, so that serv1 comes before serv10. */
function exactFirst(entries, words) {
  const isExact = ({ name }) => words.includes(name.toLowerCase());
  return entries.sort((a, b) => isExact(b) - isExact(a));
}

/** Returns the VIP with the services and servers that match all `words`, or nothing. */
function searchVip(vip, words) {
  const { serverNamed } = cluster();
  const atms = vip.place?.leader_owned ? "" : vip.atms;
  const left = missingWords(words, vip.name, vip.host, vip.word, atms);
  const services = vip.services.flatMap((service) => {
    const rest = missingWords(left, service.name, service.protocol, service.ports, service.word);
    const matches = ({ server, health }) =>
      missingWords(rest, server, serverNamed.get(server)?.address, health.state).length === 0;
    const shown = rest.length === 0 ? membersOf(service) : membersOf(service).filter(matches);
    return rest.length === 0 || shown.length > 0 ? { ...service, shown } : [];
  });
  if (left.length > 0 && services.length === 0) return [];
  return { ...vip, services };
}

function treeRow(kind, name, entry, weight, connections) {
  const { reason, opened, rate, bytesIn, bytesOut, isDirect, traffic } = entry;
  const isCounted = !isDirect || bytesOut > 0;
  const out = [isCounted && perSecond(bytesOut, formatBytes), isDirect && note("bypass")];
  const cells =
    [weight, connections, perSecond(opened), perSecond(rate), perSecond(bytesIn, formatBytes), out];
  return el(`tr.${kind}`, { title: Boolean(traffic) && describeTotals(traffic) },
    el("td", name), el("td", badge(entry), note(reason)),
    cells.map((value, i) => el("td", { "data-label": TREE_HEADS[i + 2] }, value)));
}

function describeTotals({ bytes_in, bytes_out, packets_in, packets_out }) {
  const out = packets_out > 0 ? `, ${formatBytes(bytes_out)} out` : "";
  const packets = formatRate(packets_in + packets_out);
  return `Total: ${formatBytes(bytes_in)} in${out}, ${packets} packets`;
}

function vipRows(vip, open) {
  const { name, host, services, connections } = vip;
  if (open && services.some(lacksMembers)) unlisted.push(name);
  const about = [
    host !== name && host,
    describePlace(vip),
    !open && listSome(services.map((service) => service.name)),
  ];
  const title = [toggle(name, open, name), " ", el("span.note", about.filter(Boolean).join(" · "))];
  // An open VIP shows the reason at its service.
  const isRepeated = open && services.some((service) => service.reason === vip.reason);
  const judged = isRepeated ? { ...vip, reason: "" } : vip;
  const [shown, more] = limit(name, open ? problemsFirst(services) : [], SERVICES_FIRST, "service");
  return el("tbody", { id: `tree-${host}-${name}`, "data-vip": name },
    treeRow("vip", title, judged, "", ifKnown(connections)),
    shown.map(serviceRows),
    more && el("tr.service", el("td", { colspan: TREE_HEADS.length }, more)));
}

function serviceRows(service) {
  const { id, name, protocol, ports, scheduler, connections } = service;
  const title = [el("strong", name), " ", el("span.note", `${protocol} ${ports} · ${scheduler}`)];
  const judged = service.shown.map((member) => describeMember(service, member));
  const members = problemsFirst(judged.sort((a, b) => compareNames(a.server, b.server)));
  const [shown, more] = limit(id, members, MEMBERS_FIRST, "server");
  const memberRow = (member) => treeRow("member",
    [viewLink("servers", { q: member.server }, member.server), " ",
      el("span.note", member.endpoint)],
    member, member.weight,
    connectionsLink(member.connections, { service: name, server: member.server }));
  return [
    treeRow("service", title, service, "", connectionsLink(connections, { service: name })),
    shown.map(memberRow),
    more && el("tr.member", el("td", { colspan: TREE_HEADS.length }, more)),
  ];
}

function describeMember(service, member) {
  const { serverNamed, ratesOf } = cluster();
  const server = serverNamed.get(member.server);
  return {
    ...member, ...conditionOf(member), ...ratesOf(service.name, service.vip, member.server),
    endpoint: server && endpoint(server), isDirect: server?.method !== "nat",
  };
}

function connectionsLink(count, fields) {
  const live = { ...fields, states: "live" };
  return count > 0 ? viewLink("connections", live, ifKnown(count)) : ifKnown(0);
}

// ---- Servers

export function renderServers() {
  const { servers } = cluster();
  const words = searchWords("#servers-search");
  // A state that is searched together with a service must be that service's.
  const matches = ({ name, address, method, word, services }) => {
    const left = missingWords(words, name, address, method);
    const has = (...texts) => missingWords(left, ...texts).length === 0;
    return has(word) || services.some((offer) => has(offer.name, offer.health.state));
  };
  const found = exactFirst(problemsFirst(servers.filter(matches)), words);
  const [shown, more] = limit("servers", found, SERVERS_FIRST, "server");
  const counts = new Map();
  for (const { word } of problemsFirst(servers)) counts.set(word, (counts.get(word) ?? 0) + 1);
  show("#servers-count", [...counts].map(([word, n]) => `${formatCount(n)} ${word}`).join(" · "));
  const draw = (server, i) => {
    const isWanted = isProblem(server) || words.includes(server.name.toLowerCase());
    const usual = found.length <= OPEN_SERVERS_MAX || (isWanted && i < OPEN_SERVERS_MAX);
    return serverCard(server, isOpen(` ${server.name}`, usual));
  };
  show("#server-list", found.length === 0 && note("No server matches."), shown.map(draw), more);
}

function serverCard(server, open) {
  const modes = [server.admin_state?.mode, ...server.services.map((offer) => offer.mode)];
  const isOut = modes.some((mode) => mode && mode !== "enabled");
  const isRemoved = server.word === "removed";
  const load = !open && countConnections(server.connections);
  const about = [endpoint(server), server.method, load];
  const title = el("span.row", toggle(` ${server.name}`, open, server.name), badge(server),
    el("span.note", about.filter(Boolean).join(" · ")));
  const actions = el("div.row", { role: "group", "aria-label": server.name },
    actionButton("viewer", "Explain", () => explainServer(server)),
    !isRemoved && [
      actionButton("operator", "Weight", () => askWeight(server)),
      actionButton("operator", "Drain", () => askDrain(server)),
    ],
    !server.removed
      && actionButton("operator", "Enable", () => askEnable(server), { enabled: isOut }));
  const { stale, error } = server.report ?? {};
  const node = card(`server-${server.name}${server.removed ? " removed" : ""}`, title, actions,
    el("p.warn", stale ? "Its server agent has stopped reporting." : prose(error)),
    open && server.services.length > 0 ? offerTable(server) : note(server.reason));
  node.classList.toggle("closed", !open);
  return node;
}

function offerTable(server) {
  const knownSince = state.status.history.since_unix_ms || clusterNow();
  const span = spanSince(knownSince, 24 * HOUR_MS);
  const heads = [
    "Service", "State", "Weight", "Connections", "Traffic", "Errors", "Check",
    `Last ${formatDuration(span)}`,
  ];
  const offers = server.services.map((offer) => ({ ...offer, ...conditionOf(offer) }));
  const [shown, more] = limit(` ${server.name}`, problemsFirst(offers), SERVICES_FIRST, "service");
  const rows = shown.map((offer) => {
    const { name, weight, weight_configured, connections, traffic, checks } = offer;
    const { opened } = cluster().ratesOf(name, "", server.name);
    return [
      name,
      [badge(offer), note(offer.reason)],
      !offer.removed
        && [weight, weight !== weight_configured && note(`${weight_configured} configured`)],
      [connectionsLink(connections, { service: name, server: server.name }),
        note(`${perSecond(opened)} new, ${formatCount(traffic?.opened ?? 0)} in all`)],
      describeTraffic(server, offer),
      [`${formatCount(traffic?.retries ?? 0)} retries`,
        note(`${formatCount(traffic?.dropped ?? 0)} drops`)],
      checks ? [formatDuration(checks.last_us / 1000), note(`${formatCount(checks.failed)} failed`)]
        : note("none"),
      healthHistory(offer, knownSince, span),
    ];
  });
  return [table("offers", heads, rows), more];
}

function describeTraffic(server, { name, traffic }) {
  const { bytesIn, bytesOut } = cluster().ratesOf(name, "", server.name);
  const isDirect = server.method !== "nat";
  const out = isDirect ? "replies bypass the ATM" : `${perSecond(bytesOut, formatBytes)} out`;
  const totals = traffic && note(describeTotals(traffic));
  return [`${perSecond(bytesIn, formatBytes)} in, ${out}`, totals];
}

function healthHistory(offer, knownSince, span) {
  const now = state.statusAt + state.clockOffset;
  const outages = offer.outages
    .map(({ from_unix_ms: from, until_unix_ms, reason }) =>
      ({ from, to: until_unix_ms || now, reason }))
    .filter(({ to }) => to > now - span);
  const parts = outages.map(({ from, to, reason }) =>
    ({ from, to, tone: "bad", title: `${formatTime(from)}: ${reason}` }));
  return [
    strip(now - span, now, [{ from: knownSince, to: now, tone: "good" }, ...parts]),
    note(outages.length > 0
      ? `${plural(outages.length, "outage")}, last from ${formatTime(outages.at(-1).from)}`
      : "no outage recorded"),
  ];
}
