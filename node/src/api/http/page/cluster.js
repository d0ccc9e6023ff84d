// Judges the parts of the cluster. A condition is a label, a colour and an optional reason.

import { endpoint, formatDuration, formatRate, listSome, sum } from "./elements.js";
import { isStale, state } from "./session.js";

export const LEVEL_TONES = { ok: "good", warning: "warn", critical: "bad", unknown: "plain" };

/** The order of problems first. */
const RANKS = { bad: 0, warn: 1, good: 2, accent: 2, plain: 2 };
export const isProblem = ({ tone }) => RANKS[tone] < RANKS.good;
export const problemsFirst = (all) => [...all].sort((a, b) => RANKS[a.tone] - RANKS[b.tone]);

/** Orders names with their numbers by value: serv2 comes before serv10. */
export const compareNames = new Intl.Collator("en", { numeric: true }).compare;

let derived = {};

/** Returns the VIPs and servers with their conditions and rates. It is computed once per poll. */
export function cluster() {
  const { status, paths } = state;
  if (derived.status !== status || derived.paths !== paths) {
    derived = { status, paths, ...derive(status, paths) };
  }
  return derived;
}

/** Returns true if the cluster balances nothing, and only moves addresses between its ATMs. */
export const hasOnlyFloating = () => cluster().servers.length === 0 && cluster().vips.length > 0
  && cluster().vips.every((vip) => vip.floating && vip.services.length === 0);

/** The rates of a path without traffic: packets, bytes in and out, and new connections. */
const IDLE = { rate: 0, bytesIn: 0, bytesOut: 0, opened: 0 };

const addRates = (a, b) =>
  Object.fromEntries(Object.keys(IDLE).map((name) => [name, a[name] + b[name]]));

function derive({ virtual_hosts, servers, assessment, parts, addresses }, paths) {
  const rates = new Map();
  const ratesOf = (service, vip, server) => rates.get(`${service} ${vip} ${server}`) ?? IDLE;
  for (const { vip: endpoint, service, server, ...path } of paths) {
    const vip = endpoint.replace(/^\[|\]?:[^:]*$/g, "");
    const own = {
      rate: path.frames_per_second, opened: path.opened_per_second,
      bytesIn: path.bytes_in_per_second, bytesOut: path.bytes_out_per_second,
    };
    const sums = !server ? [["", vip, ""]]
      : [[service, vip, server], [service, vip, ""], [service, "", server], ["", "", server]];
    for (const key of sums) rates.set(key.join(" "), addRates(ratesOf(...key), own));
  }
  // The most urgent problem of a subject comes first, and so must be inserted last.
  const verdicts = [assessment, ...parts.map((part) => part.assessment)];
  const found = verdicts.flatMap((verdict) => verdict?.problems ?? []);
  const problems = new Map(found.map((p) => [p.subject, p]).reverse());
  const places = new Map(addresses.map((place) => [place.address, place]));
  const vips = virtual_hosts.flatMap((host) => host.addresses.map((address) => {
    const place = places.get(address);
    const atms = forwarders(place);
    const services = host.services.filter(({ vip }) => vip === address).map((service) => {
      const id = `${service.name}@${address}`;
      return {
        ...service, id, ...ratesOf(service.name, address, ""),
        ...judgeService(service, problems.get(id), atms), isDirect: service.traffic?.replies_bypass,
      };
    });
    const floating = host.floating.find((it) => it.address === address);
    const vip = {
      name: address, host: host.name, services, floating, place, atms,
      connections: sum(services.map((service) => service.connections)),
      isDirect: services.some((service) => service.isDirect),
      ...services.reduce(addRates, ratesOf("", address, "")),
    };
    return { ...vip, ...judgeVip(vip, problems.get(address)) };
  }));
  const judged = servers.map((server) => ({
    ...server, ...judgeServer(server), ...ratesOf("", "", server.name),
    connections: sum(server.services.map((offer) => offer.connections)),
  }));
  judged.sort((a, b) => compareNames(a.name, b.name));
  const serverNamed = new Map(judged.map((server) => [server.name, server]));
  return { vips, servers: judged, serverNamed, ratesOf };
}

/** Returns the names of the ATMs that serve an address. */
function forwarders(place) {
  if (place?.shared) return place.announced_by;
  return [place?.holder].filter(Boolean);
}

/** Returns the addresses that an ATM serves. */
export const addressesOf = ({ name }) =>
  state.status.addresses.filter((place) => forwarders(place).includes(name));

/** Says where a VIP is, unless it simply follows the active ATM. */
export function describePlace({ place, floating, atms }) {
  if (atms.length === 0 || (floating && !floating.holder)) return "";
  const where = `on ${listSome(atms)}${place.moving_to ? `, moving to ${place.moving_to}` : ""}`;
  return floating ? `floating, ${where}` : !place.leader_owned && where;
}

/** Says how it is known that clients are served, and how old the oldest such evidence is. */
export function describeEvidence(all) {
  const names = { handshake: "client", probe: "probe" };
  if (all.length === 0 || isStale()) return "";
  if (!all.every((evidence) => names[evidence?.state])) return "unverified";
  const oldest = all.reduce((a, b) => (b.age_ms > a.age_ms ? b : a));
  const age = formatDuration(Math.max(oldest.age_ms, 1000));
  return `verified by a ${names[oldest.state]} ${age} ago`;
}

/** Returns false if the rates are too old to be shown. */
export const hasRates = () => leaseHolder() && !isStale() && !state.failures.traffic;
export const perSecond = (rate, format = formatRate) => (hasRates() ? `${format(rate)}/s` : "?");

export const condition = (word, tone, reason = "") => ({ word, tone, reason });

/** Returns the name of the active ATM, if it is known to hold the lease. */
export const leaseHolder = () => (state.status.lease_left_ms > 0 ? state.status.active : null);

export function judgeAtm(atm) {
  const { role } = atm;
  if (!atm.reachable) return condition("unreachable", "bad");
  if (atm.fault) return condition("fault", "bad", atm.fault);
  if (atm.name === leaseHolder()) {
    return condition(state.status.alone ? "alone" : "active", "accent");
  }
  if (role === "active") return condition("not serving", "bad");
  if (atm.suspected) return condition("suspected", "warn", "Only this ATM sees all servers down.");
  if (atm.disabled_by) return condition("disabled", "warn", `by ${atm.disabled_by}`);
  if (role === "backup" && atm.node_lease && atm.node_lease !== "open") {
    return condition("not serving", "warn");
  }
  if (addressesOf(atm).length > 0) return condition("forwarding", "accent");
  return condition(role, ["backup", "witness"].includes(role) ? "plain" : "warn");
}

/** Returns the condition of one service on one server. */
export function judgeOffer(server, offer) {
  const reason = (server.down ?? offer.down)?.reason;
  const adminState = offer.admin_state?.mode ? offer.admin_state : server.admin_state;
  if (!offer.healthy) return condition("down", "bad", reason);
  if (offer.down) return condition("partly down", "bad", reason);
  if (offer.mode !== "enabled") {
    return condition(offer.mode, "warn", adminState ? `by ${adminState.by}` : "");
  }
  if (offer.unchecked) return condition("unchecked", "warn");
  if (offer.role === "second-primary") return condition("second primary", "warn");
  if (offer.role) return condition(offer.role, offer.role === "primary" ? "good" : "plain");
  if (offer.fallback) return condition("fallback", "plain");
  if (offer.backup) return condition("backup", "plain");
  if (offer.slow_start_percent > 0) {
    return condition("slow start", "good", `It has ${offer.slow_start_percent}% of its weight.`);
  }
  if (offer.canary) return condition(`canary ${offer.weight}%`, "good");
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

function judgeService({ servers_accepting, only_server, fallback }, problem, atms) {
  const count = only_server && only_server === fallback ? "fallback" : `${servers_accepting} up`;
  const word = servers_accepting > 0 ? count : "no server";
  if (problem) return condition(word, LEVEL_TONES[problem.level], problem.text);
  return condition(word, atms.length > 0 ? "good" : "plain");
}

function judgeVip({ name, services, floating, place, atms }, problem) {
  const claim = state.status.conflicts.find((conflict) => conflict.vip === name);
  if (claim) return condition("conflict", "bad", `${claim.atm || claim.mac} claims it too.`);
  const worst = problemsFirst(services).find(isProblem);
  // A VIP without a server loses its route, and the lack of servers is then the cause.
  if (atms.length === 0 && !(place?.shared && worst?.tone === "bad")) {
    const why = leaseHolder() ? "No ATM serves the address." : "No ATM is known to be active.";
    return condition("no ATM", "bad", why);
  }
  if (floating && !floating.holder) return condition("no owner", "bad", "No ATM has the address.");
  if (worst) return condition(worst.word, worst.tone, worst.reason);
  if (problem) return condition("at risk", LEVEL_TONES[problem.level], problem.text);
  return condition("up", "good");
}
