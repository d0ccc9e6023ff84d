// The session with the ATM that served the page, and everything that the page has learnt from it.

export const POLL_MS = 1000;
const STALE_MS = 4000; // A status older than this is shown as stale.
const READ_TIMEOUT_MS = 8000;
const CHANGE_TIMEOUT_MS = 20_000;

const ROLES = ["viewer", "operator", "admin"];

export const state = {
  // All tabs share the session. `false` in the storage means that the user has signed out.
  session: JSON.parse(localStorage.getItem("session")) || null,
  refusal: null, // why there is no session
  view: "overview",
  status: null,
  statusAt: 0, // when it came, by the browser's clock
  statusTook: 0, // how long its call took
  clockOffset: 0, // the cluster's clock minus the browser's
  failures: {}, // the error of each feed whose last poll failed
  samples: [],
  paths: [],
  events: [],
  config: null, // the version that the editor started from
  check: null, // the result of validating the editor's text; null while pending
};

export const clusterNow = () => Date.now() + state.clockOffset;

/** Asks for the page to be drawn again. */
export const redraw = () => dispatchEvent(new Event("redraw"));

// ---- Calls

export const hasRole = (role) => ROLES.indexOf(state.session?.role) >= ROLES.indexOf(role);

export function isStale() {
  // The status of a large cluster takes a while, and the next one will take as long.
  const age = Date.now() - state.statusAt - state.statusTook;
  return !state.session || "status" in state.failures || age > STALE_MS;
}

class CallError extends Error {
  /** `status` is the HTTP status code, or 0 if there was no response. */
  constructor(status, { code, message, violations }) {
    super(message);
    this.code = code;
    this.status = status;
    this.violations = violations ?? [];
  }

  get isTemporary() {
    return this.status === 0 || this.status === 429 || this.status >= 500;
  }
}

/** Returns the messages of the response, which has one on each line. */
async function post(path, request, headers = {}, timeout = READ_TIMEOUT_MS) {
  let response, messages;
  try {
    response = await fetch(path, {
      method: "POST",
      headers: { "Content-Type": "application/json", ...headers },
      body: JSON.stringify(request),
      signal: AbortSignal.timeout(timeout),
    });
    messages = (await response.text()).split("\n").filter((line) => line.trim()).map(parseLine);
  } catch {
    throw response?.ok === false
      ? new CallError(response.status, { message: `HTTP error ${response.status}` })
      : new CallError(0, { message: `${location.hostname} does not answer.` });
  }
  if (!response.ok) throw new CallError(response.status, messages[0] ?? {});
  if (messages.at(-1)?.error?.code) throw new CallError(503, messages.at(-1).error);
  return messages;
}

const parseLine = (line) => JSON.parse(line);
const authorization = () => ({ Authorization: `Bearer ${state.session?.token}` });

export const call = async (...what) => (await callStream(...what))[0];

/** Makes a call, and returns all messages of its response. */
export async function callStream(method, request = {}, timeout = READ_TIMEOUT_MS) {
  const { session } = state;
  try {
    const messages = await post(`/api/v1/${method}`, request, authorization(), timeout);
    if (!state.session) throw new CallError(401, { message: "Your session has ended." });
    return messages;
  } catch (error) {
    if (error.status === 401 && session && session === state.session) {
      keepSession(null);
      await signIn().catch(() => {}); // Another tab may have signed in meanwhile.
    }
    throw error;
  }
}

/** Makes a call that changes the cluster. It is never retried. */
export async function change(method, request) {
  try {
    const answer = await call(method, request, CHANGE_TIMEOUT_MS);
    await refresh("status");
    return answer;
  } catch (error) {
    if (error.status === 409 && request.expected_revision) {
      error.message = "The cluster was changed meanwhile, so nothing was done. Look and retry.";
    }
    if (error.status === 0) error.message += " The change may have been made: see the events.";
    throw error;
  }
}

function keepSession(session) {
  state.session = session || null;
  localStorage.setItem("session", JSON.stringify(session));
}

/** Opens a session with the ticket of a link, or else with the browser's certificate. */
export async function signIn(ticket) {
  try {
    const [session] = await post("/session", { ticket });
    keepSession(session);
    state.refusal = null;
  } catch (error) {
    if (ticket && error.status === 401) error.message = "This link has been used, or has expired.";
    if (state.session) throw error;
    if (ticket || error.isTemporary) state.refusal = error.message;
    else state.refusal = state.status ? "Your session has ended." : "";
  }
}

/** Ends the session in all tabs. The token is forgotten even if the ATM does not answer. */
export async function signOut() {
  const headers = authorization();
  keepSession(false);
  forgetCluster();
  await fetch("/session", { method: "DELETE", headers }).catch(() => {});
}

function forgetCluster() {
  const refusal = "You have signed out.";
  Object.assign(state, { status: null, config: null, failures: {}, refusal });
  redraw();
}

addEventListener("storage", () => {
  const session = JSON.parse(localStorage.getItem("session"));
  state.session = session || null;
  state.refusal = session ? null : "Your session has ended.";
  if (session === false) forgetCluster();
  redraw();
});

// ---- Feeds: functions that fetch a part of `state`. Each view adds those that it needs.

export const feeds = {};

export async function refresh(feed) {
  try {
    await feeds[feed]();
    delete state.failures[feed];
  } catch (error) {
    state.failures[feed] = error;
  }
}

/** Each feed has its own loop, so a failing feed does not block the others. */
export async function poll(feed) {
  if (state.session) await refresh(feed);
  setTimeout(poll, POLL_MS, feed);
  redraw();
}
