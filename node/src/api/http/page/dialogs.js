// The dialogs that explain a server, or ask before they change the cluster.

import { cluster, hasOnlyFloating, leaseHolder } from "./cluster.js";
import {
  $, badge, el, formatDuration, listSome, note, plural, prose, showToast,
} from "./elements.js";
import { call, change, redraw, state } from "./session.js";

const EFFECT_TONES = { none: "good", limits: "warn", blocks: "bad" };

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

/**
 * Opens a confirmation dialog. `act` gets the field values and returns a message to show. With
 * `canForce`, a refusal reveals the field `force`.
 */
export function ask(title, verb, fields, act, { canForce = false } = {}) {
  const force = el("label.row", { hidden: true },
    el("input", { name: "force", type: "checkbox" }), "Do it all the same (--force)");
  const failure = el("p.bad", { role: "alert" });
  const submit = el("button.primary", verb);
  const onsubmit = async (event) => {
    event.preventDefault();
    const isShown = () => submit.isConnected && $("dialog").open;
    submit.disabled = true;
    try {
      showToast(await act(Object.fromEntries(new FormData(event.target))));
      if (isShown()) $("dialog").close();
    } catch (error) {
      if (isShown()) failure.replaceChildren(...prose(error.message));
      else showToast(error.message);
      if (canForce && error.code === "FAILED_PRECONDITION") force.hidden = false;
      submit.disabled = error.status === 409; // After a conflict, the dialog must be reopened.
    }
    redraw();
  };
  const comment = el("input", { name: "comment", maxlength: 200, autocomplete: "off" });
  openDialog(title, el("form", { onsubmit }, fields, el("label", "Comment (optional)", comment),
    failure, force, el("div.row", submit, closeButton("Cancel"))));
}

/** Asks for a new admin state. The request fails if the cluster changes in the meantime. */
function askAdminState(server, title, verb, fields, makeRequest) {
  const target = { server: server.name, expected_revision: state.status.revision };
  const services = [["", "All services"], ...server.services.map(({ name }) => [name, name])];
  ask(title, verb, [fields, choice("Service", "service", services)], async (values) => {
    const request = { ...target, ...values, force: Boolean(values.force), ...makeRequest(values) };
    const answer = await change("SetServerState", request);
    const load = `${server.name} ${values.service} has ${plural(answer.connections, "connection")}`;
    return answer.changed ? `Done. ${load}.` : "Nothing changed.";
  }, { canForce: true });
}

export function askDrain(server) {
  askAdminState(server, `Drain ${server.name}`, "Drain", [
    note("Existing connections are kept."),
    choice("New connections", "action", [
      ["drain", "Only from its sticky clients"],
      ["drain-all", "None: sticky clients move too"],
      ["disable", "None: mark it as disabled"],
    ]),
  ], ({ action }) => ({ action }));
}

export function askEnable(server) {
  askAdminState(server, `Enable ${server.name}`, "Enable",
    note("It gets new connections while it passes its checks."), () => ({ action: "enable" }));
}

export function askWeight(server) {
  const input = el("input", { name: "weight", type: "number", min: 0, max: 65535 });
  const present = server.services.map(({ name, weight }) => `${name} ${weight}`);
  askAdminState(server, `Weight of ${server.name}`, "Set weight", [
    note(`Present weight: ${listSome(present)}`),
    el("label", "Weight (leave empty for the configured weight)", input),
  ], ({ weight }) => ({ action: "weight", weight: weight === "" ? null : Number(weight) }));
}

export function successors() {
  const isFit = (atm) => ["backup", "forwarding"].includes(atm.health.state);
  return leaseHolder() ? state.status.atms.filter(isFit) : [];
}

export function askSwitchover() {
  const { active, epoch } = state.status;
  const names = successors().map(({ name }) => [name, name]);
  const floating = cluster().vips.filter((vip) => vip.floating?.holder === active);
  ask(`Switch over from ${active}`, "Switch over", [
    note("Another ATM becomes active.", !hasOnlyFloating() && " Balanced connections are kept."),
    floating.length > 0 && el("p.warn", `Clients of the programs on ${active} must reconnect to `,
      listSome(floating.map(({ name }) => name)), "."),
    choice("To", "to", [["", "The backup that is most up to date"], ...names]),
  ], async (values) => {
    const { to, elapsed_ms } = await change("Switchover", { ...values, epoch });
    return `${to} took over in ${formatDuration(elapsed_ms)}.`;
  });
}

export async function explainServer({ name }) {
  const body = el("div.stack", { "aria-live": "polite" }, note("Counting packets…"));
  openDialog(`Does ${name} get connections?`, body, el("div.row", closeButton("Close")));
  const draw = ({ service, topic, effect, text }) => el("li",
    el("span.kind", badge({ word: topic, tone: EFFECT_TONES[effect] ?? "plain" })),
    el("p", service && el("strong", `${service} `), prose(text)));
  try {
    const { conclusions, facts } = await call("ExplainServer", { server: name });
    body.replaceChildren(
      el("div", conclusions.map((text) => el("p", prose(text)))), el("ul.list", facts.map(draw)));
  } catch (error) {
    body.replaceChildren(el("p.bad", prose(error.message)));
  }
}
