// The services that the nodes run, with a row for each copy, and one service's last lines of output.
import { html, useState } from "./preact.js";
import { duration, number, sum } from "./format.js";
import { Badge, Card, Change, Empty, Figure, Form, Heading, List, Problem, Table, Time } from "./parts.js";
import { address, post, state, toast, useFeed } from "./store.js";

const TONES = { running: "dot good", waiting: "dot warn", restarting: "dot warn", failing: "dot bad", unknown: "dot warn", scheduled: "dot", standby: "", stopping: "dot warn", stopped: "dot" };
const NOTHING = html`<small>–</small>`;
const isStopped = (copy) => ["stopping", "stopped"].includes(copy.state);
const isActive = (copy) => !isStopped(copy) && !["standby", "unknown"].includes(copy.state);

function Restart({ copy: { name, node, schedule } }) {
  const label = schedule ? "Run now" : "Restart";
  async function run() {
    await post("restart-service", { name, node });
    toast(`${name} starts on ${node}.`);
  }
  return html`
    <${Change} label=${label} tone="quiet">
      <${Form} submit=${label} run=${run}>
        <p>Start <b>${name}</b> on <b>${node}</b>? A process that runs now is stopped first.</p>
      <//>
    <//>`;
}

function Stop({ name }) {
  async function run() {
    await post("stop-service", { name });
    toast(`${name} is stopped, and all its copies have ended.`);
  }
  return html`
    <${Change} label="Stop">
      <${Form} submit="Stop" tone="danger" run=${run}>
        <p>Stop <b>${name}</b> on all nodes? It stays stopped until somebody starts it, even if nodes restart.</p>
      <//>
    <//>`;
}

function Start({ name }) {
  async function run() {
    await post("start-service", { name });
    toast(`${name} may run again.`);
  }
  return html`
    <${Change} label="Start">
      <${Form} submit="Start" run=${run}><p>Let <b>${name}</b> run again on its nodes?</p><//>
    <//>`;
}

function LastMessages({ copy: { name, bridges } }) {
  const line = ([bridge, ago]) => html`<span>${bridge !== name && html`<bdi>${bridge}</bdi>: `}${ago == null ? "none yet" : `${duration(ago)} ago`}</span>`;
  return html`<${List}>${Object.entries(bridges).map(line)}<//>`;
}

const Copies = ({ copies }) => html`
  <${Table} rows=${copies} keyOf=${(one) => `${one.name} ${one.node}`}
    empty=${html`There are no services. They stand under <code>services:</code> in a node's or the cluster's file.`} columns=${{
      Service: (one) => html`<a class="name" href=${address("/services", { name: one.name })}>${one.name}</a>`,
      Node: (one) => one.node,
      State: (one) => html`<${Badge} tone=${TONES[one.state]}>${one.state}<//>`,
      ">PID": (one) => one.pid ?? NOTHING,
      ">For": (one) => duration(one.age),
      ">Restarts": (one) => number(one.restarts),
      "Last exit": (one) => (one.last_exit ? html`<span>${one.last_exit} <small>${duration(one.last_exit_ago)} ago</small></span>` : NOTHING),
      "Last message": (one) => html`<${LastMessages} copy=${one} />`,
      "Next run": (one) => (one.next_run ? html`<${Time} ms=${one.next_run} />` : NOTHING),
      ...(!state.session.read_only && { ">": (one) => isActive(one) && html`<${Restart} copy=${one} />` }),
    }} />`;

function Overview({ copies }) {
  const inState = (...states) => sum(copies, (one) => states.includes(one.state));
  const running = new Set(copies.filter(isActive).map((one) => one.name));
  const stopped = new Set(copies.filter(isStopped).map((one) => one.name));
  const nowhere = new Set(copies.map((one) => one.name).filter((name) => !running.has(name) && !stopped.has(name))).size;
  const alarm = (value) => html`<span class="verdict ${value ? "bad" : ""}">${number(value)}</span>`;
  // A copy that only stands by says nothing new, unless its service runs nowhere.
  const shown = copies.filter((one) => one.state !== "standby" || !running.has(one.name));
  return html`
    <dl class="figures">
      <${Figure} label="Running" note="copies">${number(inState("running"))}<//>
      <${Figure} label="Scheduled" note="waiting for their time">${number(inState("scheduled"))}<//>
      <${Figure} label="Failing" note="copies">${alarm(inState("failing"))}<//>
      <${Figure} label="Not running" note=${stopped.size ? `services, besides ${number(stopped.size)} stopped` : "services, on any node"}>${alarm(nowhere)}<//>
    </dl>
    <${Card} title="Copies" aside=${shown.length < copies.length && html`<small>A service's page also shows the nodes that stand by.</small>`}>
      <${Copies} copies=${shown} />
    <//>`;
}

const OneService = ({ copies }) => html`
  <${Card} title="Copies"><${Copies} copies=${copies} /><//>
  ${copies.filter((one) => one.output.length).map((one) => html`
    <${Card} key=${one.node} title="Last output on ${one.node}"><pre class="mono service-output">${one.output.join("\n")}</pre><//>`)}`;

export function ServicesPage({ query: { name } }) {
  const [copies, setCopies] = useState();
  useFeed({ page: "services", name }, { services: setCopies });
  const problem = state.problems.services;
  const content = () => html`<${name ? OneService : Overview} copies=${copies} />`;
  return html`
    <${Heading} title=${name ? html`<bdi>${name}</bdi>` : "Services"} above=${name && html`<a href="/services">Services</a>`}>
      ${name && copies?.some((one) => one.state !== "stopped") && html`<${Stop} name=${name} />`}
      ${name && copies?.some(isStopped) && html`<${Start} name=${name} />`}
    <//>
    <${Problem} error=${problem}>${copies && html`<br />The page shows the last known state.`}<//>
    ${copies ? content() : !problem && html`<${Empty}>Asking the cluster…<//>`}`;
}
