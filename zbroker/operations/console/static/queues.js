// Queues with the counts of their jobs, and one queue's dead jobs (see dead_jobs.py).
import { html, useState } from "./preact.js";
import { count, number } from "./format.js";
import { Badge, Card, Change, Empty, Figure, Form, Heading, List, Problem, Table, TopicLink } from "./parts.js";
import { Bytes, RecordDialog } from "./record.js";
import { address, post, state, toast, useFeed } from "./store.js";

const waiting = (queue) => `${queue.incomplete ? "at least " : ""}${number(queue.waiting)}`;

const placeOf = (job) => `${job.topic}/${job.partition}/${job.offset}`;
const Alarm = ({ value }) => (value > 0 ? html`<${Badge} tone="bad">${number(value)}<//>` : number(value));
const Topics = ({ names }) => html`<${List}>${names.map((name) => html`<${TopicLink} key=${name} name=${name} />`)}<//>`;
const ACTIONS = {
  redrive: { label: "Redrive", tone: "primary", done: "redriven", effect: "A redriven job starts again, with no attempts used." },
  discard: { label: "Discard", tone: "danger", done: "discarded", effect: "A discarded job never runs. Its record stays in its topic." },
};

// The buttons for one dead job, or without `job` for all.
const Actions = ({ name, job, onDone }) => Object.entries(ACTIONS).map(([action, { label, tone, done, effect }]) => {
  async function run() {
    const changed = await post(action, { name, jobs: job ? [[job.topic, job.partition, job.offset]] : null });
    toast(`${count(changed, "job")} ${changed === "1" ? "was" : "were"} ${done}.`);
    onDone();
  }
  return html`
    <${Change} label=${job ? label : `${label} all`} tone=${job ? "quiet" : ""}>
      <${Form} submit=${label} tone=${tone} run=${run}>
        <p>${label} ${job ? html`the job <b>${placeOf(job)}</b>` : html`<b>all dead jobs</b>, also those that are not shown,`} of <b><bdi>${name}</bdi></b>? ${effect}</p>
      <//>
    <//>`;
});

function Queue({ queue, dead, refresh }) {
  const [open, setOpen] = useState();
  const { name } = queue;
  const part = (field) => (job) => (job.record ? html`<${Bytes} shown=${job.record[field]} limit=${80} />` : html`<small>–</small>`);
  const more = dead?.length >= 100 && queue.dead > dead.length;
  return html`
    <dl class="figures">
      <${Figure} label="Waiting" note="and ${number(queue.delayed)} delayed">${waiting(queue)}<//>
      <${Figure} label="Leased" note="to ${count(queue.workers, "worker")}">${number(queue.leased)}<//>
      <${Figure} label="Dead" note=${queue.settings.keep_dead === "forever" ? "kept until redriven or discarded" : `kept for ${queue.settings.keep_dead}`}><span class="verdict ${queue.dead > 0 ? "bad" : ""}">${number(queue.dead)}</span><//>
      <${Figure} label="Lost" note="records deleted or damaged"><span class="verdict ${queue.lost > 0 ? "bad" : ""}">${number(queue.lost)}</span><//>
    </dl>
    <${Card} title="Dead jobs" aside=${dead?.length > 0 && html`
      <span class="buttons">${more && html`<small>The first ${dead.length} of ${number(queue.dead)}</small>`}<${Actions} name=${name} onDone=${refresh} /></span>`}>
      <${Table} rows=${dead ?? []} keyOf=${placeOf} empty=${dead ? "No job is dead." : "Asking the cluster…"} columns=${{
        Job: (job) => html`<button class="quiet job" title="Show the record" onClick=${() => setOpen(job)}>${placeOf(job)}</button>`,
        Key: part("key"),
        Value: part("value"),
        ">Attempts": (job) => number(job.attempts),
        Error: (job) => html`<bdi class="mono job-error">${job.error || "–"}</bdi>`,
        ...(!state.session.read_only && { ">": (job) => html`<span class="buttons"><${Actions} name=${name} job=${job} onDone=${refresh} /></span>` }),
      }} />
    <//>
    <${Card} title="Settings" aside=${html`<small>Coordinated by ${queue.coordinator}</small>`}>
      <dl class="settings">
        <div><dt>topics</dt><dd><${Topics} names=${queue.topics} /></dd></div>
        ${Object.entries(queue.settings).map(([setting, value]) => html`<div><dt>${setting}</dt><dd>${value}</dd></div>`)}
      </dl>
    <//>
    ${open && html`<${RecordDialog} name=${open.topic} queue=${name} row=${open.record ?? open} onClose=${() => setOpen()} />`}`;
}

export function QueuesPage({ query: { name } }) {
  const [round, setRound] = useState(0);
  const [queues, setQueues] = useState();
  const [dead, setDead] = useState();
  useFeed({ page: "queues", name }, { queues: setQueues, dead: setDead }, round);
  const problem = state.problems.queues;
  const list = () => html`
    <${Card} title="Work queues">
      <${Table} rows=${queues} empty=${html`There are no queues yet. <code>zbroker queue declare NAME TOPIC</code> creates one.`} columns=${{
        Queue: (one) => html`<a class="name" href=${address("/queues", { name: one.name })}><bdi>${one.name}</bdi></a>`,
        Topics: (one) => html`<${Topics} names=${one.topics} />`,
        ">Workers": (one) => number(one.workers),
        ">Waiting": waiting,
        ">Delayed": (one) => number(one.delayed),
        ">Leased": (one) => number(one.leased),
        ">Dead": (one) => html`<${Alarm} value=${one.dead} />`,
        ">Lost": (one) => html`<${Alarm} value=${one.lost} />`,
      }} />
    <//>`;
  const content = () => (name ? html`<${Queue} queue=${queues[0]} dead=${dead} refresh=${() => setRound(round + 1)} />` : list());
  const isGone = ["unknown_queue", "forbidden"].includes(problem?.code);
  return html`
    <${Heading} title=${name ? html`<bdi>${name}</bdi>` : "Queues"} above=${name && html`<a href="/queues">Queues</a>`} />
    <${Problem} error=${problem}>${queues && !isGone && html`<br />The page shows the last known state, and keeps trying.`}<//>
    ${queues && state.cluster && !isGone ? content() : !problem && html`<${Empty}>Asking the cluster…<//>`}`;
}
