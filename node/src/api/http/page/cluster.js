// Joins the status with the rates. The ATM decides each state, and the page only colours it.

import { formatCount, formatDuration, formatRate, listSome, plural, sum } from "./elements.js";
import { isStale, state } from "./session.js";

export const LEVEL_TONES = { ok: "good", warning: "warn", critical: "bad", unknown: "plain" };

const TONES = { failed: "bad", limited: "warn", good: "good", spare: "plain", unknown: "plain" };

export const condition = (word, tone, reason = "") => ({ word, tone, reason });

/** Returns the label, the colour and the reason of anything that has a `health`. */
export function conditionOf({ health: { state: word, severity, reason } }) {
  const serves = ["active", "forwarding"].includes(word);
  return condition(word, serves ? "accent" : TONES[severity], reason);
}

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

function derive({ virtual_hosts, servers, addresses }, paths) {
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
  const places = new Map(addresses.map((place) => [place.address, place]));
  const vips = virtual_hosts.flatMap((host) => host.addresses.map((address) => {
    const place = places.get(address);
    const atms = forwarders(place);
    const services = host.services.filter(({ vip }) => vip === address).map((service) => {
      const id = `${service.name}@${address}`;
      return {
        ...service, id, ...ratesOf(service.name, address, ""),
        ...conditionOf(service), isDirect: service.traffic?.replies_bypass,
      };
    });
    const floating = host.floating.find((it) => it.address === address);
    return {
      name: address, host: host.name, services, floating, place, atms, ...conditionOf(place),
      connections: sum(services.map((service) => service.connections)),
      isDirect: services.some((service) => service.isDirect),
      ...services.reduce(addRates, ratesOf("", address, "")),
    };
  }));
  const judged = servers.map((server) => ({
    ...server, ...conditionOf(server), ...ratesOf("", "", server.name),
    connections: sum(server.services.map((offer) => offer.connections)),
  }));
  // A removed server may have the name of a configured one, which then stands for that name.
  judged.sort((a, b) => compareNames(a.name, b.name) || b.removed - a.removed);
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

/** Formats a count of connections, which an ATM that is cut off cannot know. */
export const ifKnown = (count, format = formatCount) =>
  (state.status.assessment.cut_off ? "unknown" : format(count));
export const countConnections = (count) => ifKnown(count, (it) => plural(it, "connection"));

/** Returns the name of the active ATM, if it is known to hold the lease. */
export const leaseHolder = () => (state.status.lease_left_ms > 0 ? state.status.active : null);
