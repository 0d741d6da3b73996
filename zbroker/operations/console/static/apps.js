// Stream apps: a card for each on the page "Groups", and one app's page with its pipelines.
import { html, useState } from "./preact.js";
import { count, exactTime, isInternal, number, rate, size, sum } from "./format.js";
import { AppLink, Badge, Card, Empty, Figure, Heading, List, Problem, Table, Time, TopicLink } from "./parts.js";
import { address, state, useFeed } from "./store.js";
import { TroubleOf, flowAddress } from "./flow.js";

const taskName = (one) => `${one.stage}/${one.task}`;

// What an app has left out of its results, with links to the topics that have these records.
export function SetAside({ app: { name, tasks = [] }, named }) {
  const part = (kind, field, option) => {
    const own = tasks.filter((one) => one[kind] > 0);
    const topics = [...new Set(own.flatMap((one) => one[field] ?? []))];
    const links = topics.map((topic, at) => html`${at ? ", " : " in "}<a href=${address("/topic", { name: topic })}>${topic}</a>`);
    return own.length > 0 && html`
      <span><b>${count(sum(own, (one) => one[kind]), `${kind} record`)}</b>${topics.length ? links : html`; <code>${option}</code> names a topic for them`}</span>`;
  };
  const parts = [part("late", "late_topics", "App(history=…, late=…)"), part("failed", "error_topics", "on_error=")].filter(Boolean);
  const stopped = named && tasks.some((one) => one.stopped);
  return (parts.length > 0 || stopped) && html`
    <p class="notice set-aside ${stopped ? "bad" : "warn"}">
      ${named && html`<span>Stream app <${AppLink} name=${name} />${stopped && html` is <b>stopped by an error</b>`}</span>`}${parts}
    </p>`;
}

function Counted({ value, topics = [] }) {
  if (!(value > 0)) return number(value);
  const badge = html`<${Badge} tone="warn">${number(value)}<//>`;
  return topics.length === 1 ? html`<a href=${address("/topic", { name: topics[0] })} title="In ${topics[0]}">${badge}</a>` : badge;
}

function AppState({ app: { workers, tasks } }) {
  const [tone, text] = tasks.some((one) => one.stopped) ? ["bad", "stopped by an error"] : workers.length ? ["good", count(workers.length, "worker")] : ["", "not running"];
  return html`<${Badge} tone="dot ${tone}">${text}<//>`;
}

const Tasks = ({ tasks }) => html`
  ${tasks.map((one) => html`
    ${one.error && html`<p class="notice ${one.stopped ? "bad" : "warn"}"><b>Latest error of ${taskName(one)}:</b> ${one.error}</p>`}
    ${one.waiting && (one.worker || one.lag == null) && html`<p class="notice"><b>${taskName(one)}</b> waits for ${one.waiting}</p>`}`)}
  <${Table} rows=${tasks} keyOf=${taskName} empty="The app has no tasks." columns=${{
    Task: (one) => html`<b>${taskName(one)}</b>`,
    Worker: (one) => one.worker ?? "–",
    ">Lag": (one) => number(one.lag),
    ">Rate": (one) => rate(one.rate && Number(one.rate)),
    ">Processed": (one) => number(one.processed),
    ">Late": (one) => html`<${Counted} value=${one.late} topics=${one.late_topics} />`,
    ">Failed": (one) => html`<${Counted} value=${one.failed} topics=${one.error_topics} />`,
    ">State": (one) => size(one.state_bytes),
    Watermark: (one) => (one.watermark ? html`<${Time} ms=${one.watermark} />` : "–"),
  }} />`;

export function AppCard({ app }) {
  const title = `Stream app ${app.name}`;
  if (app.error) return html`<${Card} title=${title}><${Problem} error=${app.error} /><//>`;
  return html`
    <${Card} title=${title} aside=${html`<span class="buttons"><a href=${address("/app", { name: app.name })}>Pipelines</a><${AppState} app=${app} /></span>`}>
      <${SetAside} app=${app} /><${Tasks} tasks=${app.tasks} />
    <//>`;
}

function Pipeline({ name, tasks, rules }) {
  const topics = (field) => [...new Set(tasks.flatMap((one) => one[field]))].filter((one) => !isInternal({ name: one }))
    .map((one) => html`<${TopicLink} key=${one} name=${one} />`);
  const own = rules.filter(([rule]) => tasks.some(({ stage }) => rule.startsWith(`${stage}: `)));
  return html`
    <${Card} title="Pipeline ${name}" aside=${html`
      <span class="buttons"><small>reads</small><${List}>${topics("inputs")}<//><small>writes</small><${List}>${topics("outputs")}<//></span>`}>
      <${Tasks} tasks=${tasks} />
      ${own.length > 0 && html`<p class="legend">${own.map(([rule, since]) => html`<small>${rule}${since > 0 && ` since ${exactTime(since)}`}</small>`)}</p>`}
    <//>`;
}

export function AppPage({ query: { name = "" } }) {
  const [flow, setFlow] = useState();
  useFeed({ page: "app", name }, { flow: setFlow });
  const app = state.apps?.find((one) => one.name === name);
  const heading = html`
    <${Heading} title=${name} above=${html`<a href=${flowAddress(`group:${name}`)}>Flow</a>`}>
      <small>stream app</small>${app?.tasks && html`<${AppState} app=${app} />`}
    <//>`;
  if (!app || !state.cluster) return html`${heading}<${Empty}>Asking the cluster…<//>`;
  if (app.error) return html`${heading}<${Problem} error=${app.error} />`;
  const { tasks, workers } = app;
  return html`
    ${heading}
    <${TroubleOf} flow=${flow} name=${name} />
    <${SetAside} app=${app} />
    <dl class="figures">
      <${Figure} label="Workers" note=${html`<bdi>${workers.join(", ")}</bdi>`}>${workers.length}<//>
      <${Figure} label="Lag" note="records, in all tasks">${number(tasks.every((one) => one.lag != null) ? sum(tasks, (one) => one.lag) : null)}<//>
      <${Figure} label="Pipelines" note=${count(tasks.length, "task")}>${app.pipelines.length}<//>
      <${Figure} label="State" note=${count(sum(tasks, (one) => one.state_keys), "key")}>${size(sum(tasks, (one) => one.state_bytes))}<//>
    </dl>
    ${app.pipelines.map((one) => html`<${Pipeline} key=${one} name=${one} tasks=${tasks.filter((task) => task.pipeline === one)} rules=${app.rules} />`)}`;
}
