// What all pages share: the state, the address, requests, and the one stream of events (see feed.py).
// Every integer from the server is text.
import { useLayoutEffect, useRef } from "./preact.js";

const SAMPLES = 40;
const RECONNECT_MS = 1000;
const SILENCE_MS = 15000; // the console sends an event every 3 s

export const state = {
  session: null, cluster: null, history: null, groups: null, apps: null,
  connection: "connecting", problems: {}, rates: new Map(), toast: "",
  utc: localStorage.getItem("utc") === "true",
};

export function update(changes = {}) {
  Object.assign(state, changes);
  dispatchEvent(new Event("state"));
}

// Why the page is not kept up to date, if it is not.
export const whyOffline = ({ stream, figures, changes, earlier } = state.problems) => stream ?? figures ?? changes ?? earlier;
export const lacksQuorum = () => !!state.cluster && !state.cluster.controller;
// Without a quorum, the nodes repeat who was leading and in sync when they last had one.
export const isCurrent = () => !whyOffline() && !lacksQuorum();

export function toast(text) {
  update({ toast: text });
  setTimeout(() => state.toast === text && update({ toast: "" }), 8000);
}

export function address(path, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return query ? `${path}?${query}` : path;
}

export function navigate(to) {
  history.pushState(null, "", to);
  update();
}

const proof = () => localStorage.getItem("proof") ?? "";
export const download = (what, parameters) => address(`/api/${what}`, { ...parameters, proof: proof() });

async function request(path, options = {}) {
  const lost = { message: "the console does not answer; is `zbroker console` still running?", outcome_unknown: !!options.body };
  const headers = { "X-Zbroker-Console": proof(), ...options.headers };
  // Under `no-referrer`, some browsers would send `Origin: null`.
  const response = await fetch(path, { ...options, headers, referrerPolicy: "strict-origin" }).catch(() => Promise.reject(lost));
  if (response.status === 401) signedOut();
  if (!response.ok) throw await response.json().catch(() => lost);
  return response;
}

export function signedOut() {
  const session = { ...state.session, signed_in: false };
  update({ session, cluster: null, history: null, groups: null, apps: null, rates: new Map(), problems: {} });
}

export const get = async (what, parameters) => (await request(address(`/api/${what}`, parameters))).json();

export async function post(what, body = {}) {
  const options = { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) };
  return (await request(`/api/${what}`, options)).json();
}

// The rates of the last looks, for sparklines. They begin again after a time in which nobody looked.
let sampledAt = 0;
function withRates(cluster) {
  const before = cluster.measured_at - sampledAt < 30 ? state.rates : new Map();
  if (cluster.measured_at === sampledAt) return before;
  sampledAt = cluster.measured_at;
  const total = cluster.nodes.reduce((sum, node) => sum + node.rate, 0);
  const now = [["all", total], ...["nodes", "topics"].flatMap((kind) => cluster[kind].map((one) => [`${kind} ${one.name}`, one.rate]))];
  return new Map(now.map(([name, rate]) => [name, [...(before.get(name) ?? []), rate ?? 0].slice(-SAMPLES)]));
}

const SHARED = {
  cluster(cluster) {
    if (cluster.measured_at) update({ cluster, rates: withRates(cluster), problems: { ...state.problems, earlier: null } });
    else if (!state.cluster?.measured_at) update({ cluster }); // else the previous page's figures stay for a moment
  },
  history({ first, events }) {
    let history = first ? [] : state.history;
    for (const event of events) {
      const isIncluded = (old) => event.replaces && old.kind === event.kind && BigInt(old.offset) >= BigInt(event.replaces);
      history = [event, ...history.filter((old) => !isIncluded(old))];
    }
    update({ history: history.slice(0, 1000) });
  },
  alive() {},
  groups: (groups) => update({ groups }),
  apps: (apps) => update({ apps }),
  problem: ({ source, error }) => update({ problems: { ...state.problems, [source]: error } }),
};

// EventSource can send no header of ours, and forgets its last id when a hidden tab closes it. So fetch reads the stream.
async function readEvents(path, handlers, controller) {
  const { signal } = controller;
  const response = await request(path, { signal, headers: { "Last-Event-ID": handlers.current.lastId?.() ?? "" } });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  update({ connection: "live", problems: { earlier: whyOffline() } }); // only new figures end that
  for (let rest = ""; ; ) {
    const silence = setTimeout(() => controller.abort(), SILENCE_MS);
    const { done, value } = await reader.read().finally(() => clearTimeout(silence));
    if (done || signal.aborted) return;
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    for (const event of events) {
      const [, name, id, data] = /^event: (\w+)\n(?:id: (\S+)\n)?data: (.*)$/s.exec(event);
      (SHARED[name] ?? handlers.current[name])(JSON.parse(data), id);
    }
  }
}

// Keeps a page's stream open while the tab is visible. A new `round` opens it again.
export function useFeed(parameters, ownHandlers = {}, round = 0) {
  const path = address("/api/stream", parameters);
  const handlers = useRef();
  handlers.current = ownHandlers;
  // Not useEffect, which runs later: the old stream would have time to call the new handlers.
  useLayoutEffect(() => {
    let current, timer;
    const close = () => {
      clearTimeout(timer);
      current?.abort();
      current = null;
    };
    const open = async () => {
      close();
      if (document.hidden) return;
      const mine = (current = new AbortController());
      const error = await readEvents(path, handlers, mine).catch((error) => error);
      if (current !== mine) return;
      const lost = { message: "the connection to the console was lost" };
      const stream = error instanceof Error ? lost : (error ?? whyOffline() ?? lost);
      update({ connection: "lost", problems: { ...state.problems, stream } });
      timer = setTimeout(open, error ? RECONNECT_MS : 5 * RECONNECT_MS);
    };
    open();
    document.addEventListener("visibilitychange", open);
    return () => {
      document.removeEventListener("visibilitychange", open);
      close();
    };
  }, [path, round]);
}
