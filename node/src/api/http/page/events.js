// The event log.

import {
  badge, el, formatTime, limit, missingWords, note, prose, searchWords, show,
} from "./elements.js";
import { callStream, feeds, state } from "./session.js";

const EVENTS_MAX = 1000;
const EVENTS_FIRST = 100;

feeds.events = async () => {
  const after = state.events.at(-1)?.number;
  for (const { events, missed } of await callStream("ListEvents", { after })) {
    state.events = [...(missed ? [] : state.events), ...events].slice(-EVENTS_MAX);
  }
};

export function renderEvents() {
  const words = searchWords("#filter");
  const matches = ({ kind, server, service, text }) =>
    missingWords(words, kind, server, service, text).length === 0;
  const moves = new Map(state.status.history.moves.map((move) => [move.number, move]));
  // The event `active` alone does not say that it ends a failover.
  const withFailover = (event) =>
    (moves.get(event.number)?.kind === "failover" ? [moves.get(event.number), event] : event);
  const latestFirst = state.events.flatMap(withFailover).filter(matches).reverse();
  const [shown, more] = limit("events", latestFirst, EVENTS_FIRST, "event");
  show("#event-list", eventList(shown.reverse()), more);
}

function eventTone(kind) {
  if (kind.endsWith("-down")) return "bad";
  if (kind === "config-reverted") return "warn";
  if (kind.endsWith("-up")) return "good";
  return ["active", "failover", "switchover"].includes(kind) ? "accent" : "plain";
}

export function eventList(events) {
  const draw = ({ at_unix_ms, kind, server, service, text }) => el("li",
    el("time.note", formatTime(at_unix_ms)),
    el("span.kind", badge({ word: kind, tone: eventTone(kind) })),
    el("p", server && el("strong", `${server} ${service} `), prose(text)));
  return events.length > 0 ? el("ol.list", events.map(draw).reverse()) : note("No events.");
}
