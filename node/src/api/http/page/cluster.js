// Judges the parts of the cluster. A condition is a label, a colour and an optional reason.

import { endpoint, formatRate, sum } from "./elements.js";
import { isStale, state } from "./session.js";

export const LEVEL_TONES = { ok: "good", warning: "warn", critical: "bad", unknown: "plain" };

/** The order of problems first. */
const RANKS = { bad: 0, warn: 1, good: 2, accent: 2, plain: 2 };
export const isProblem = ({ tone }) => RANKS[tone] < RANKS.good;
export const problemsFirst = (all) => [...all].sort((a, b) => RANKS[a.tone] - RANKS[b.tone]);

let derived = {};

/** Returns the VIPs and servers with their conditions and rates. It is computed once per poll. */
export function cluster() {
  const { status, paths } = state;
  if (derived.status !== status || derived.paths !== paths) {
    derived = { status, paths, ...derive(status, paths) };
  }
  return derived;
}

function derive({ virtual_hosts, servers, assessment }, paths) {
  const rates = new Map();
  for (const { vip: endpoint, service, server, frames_per_second } of paths) {
    const vip = endpoint.replace(/^\[|\]?:[^:]*$/g, "");
    for (const key of [`${service}@${vip}`, `${service}@${vip} ${server}`, ` ${server}`]) {
      rates.set(key, (rates.get(key) ?? 0) + frames_per_second);
    }
  }
  // The most urgent problem of a subject comes first, and so must be inserted last.
  const problems = new Map(assessment.problems.map((p) => [p.subject, p]).reverse());
  const vips = virtual_hosts.flatMap((host) => host.addresses.map((address) => {
    const services = host.services.filter(({ vip }) => vip === address).map((service) => {
      const id = `${service.name}@${address}`;
      const rate = rates.get(id) ?? 0;
      return { ...service, id, rate, ...judgeService(service, problems.get(id)) };
    });
    const floating = host.floating.find((it) => it.address === address);
    return {
      name: address, host: host.name, services, floating, ...judgeVip(address, services, floating),
      connections: sum(services.map((service) => service.connections)),
      rate: sum(services.map((service) => service.rate)),
    };
  }));
  const judged = servers.map((server) => ({
    ...server, ...judgeServer(server), rate: rates.get(` ${server.name}`) ?? 0,
    connections: sum(server.services.map((offer) => offer.connections)),
  }));
  return {
    vips, servers: judged, serverNamed: new Map(judged.map((server) => [server.name, server])),
    memberRate: (service, server) => rates.get(`${service.id} ${server}`) ?? 0,
  };
}

/** Returns false if the rates are too old to be shown. */
export const hasRates = () => leaseHolder() && !isStale() && !state.failures.traffic;
export const perSecond = (rate) => (hasRates() ? `${formatRate(rate)}/s` : "?");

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
  if (role === "active") return condition("no lease", "bad");
  if (atm.suspected) return condition("suspected", "warn", "Only this ATM sees all servers down.");
  if (atm.disabled_by) return condition("disabled", "warn", `by ${atm.disabled_by}`);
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

function judgeService({ servers_accepting, only_server, fallback }, problem) {
  const count = only_server && only_server === fallback ? "fallback" : `${servers_accepting} up`;
  const word = servers_accepting > 0 ? count : "no server";
  if (problem) return condition(word, LEVEL_TONES[problem.level], problem.text);
  return condition(word, leaseHolder() ? "good" : "plain");
}

function judgeVip(vip, services, floating) {
  const rival = state.status.conflicts.find((conflict) => conflict.vip === vip);
  if (rival) return condition("conflict", "bad", `${rival.atm || rival.mac} claims it too.`);
  if (!leaseHolder()) return condition("no ATM", "bad", "No ATM is known to hold the lease.");
  if (floating && !floating.holder) return condition("no holder", "bad", "No ATM has the address.");
  const worst = problemsFirst(services).find(isProblem);
  return worst ? condition(worst.word, worst.tone, worst.reason) : condition("up", "good");
}
