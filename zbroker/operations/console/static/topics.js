// All topics, and the dialogs that create, change and delete one.
import { html, useEffect, useRef, useState } from "./preact.js";
import { isInternal, rate, size, upTo } from "./format.js";
import { AppLink, Badge, Card, Change, Check, Empty, Field, Form, GroupLink, Heading, Input, List, Sparkline, Table, TopicLink, Warnings, capitalized } from "./parts.js";
import { address, get, navigate, post, state, toast, useFeed } from "./store.js";
import { offline } from "./cluster.js";
import { PartLink } from "./flow.js";

const COMMON = ["partitions", "replicas", "retention", "cleanup"];
const EXAMPLES = { retention: "7d, 12h or forever", cleanup: "delete or compact" };

export function TopicHealth({ topic }) {
  if (offline(topic)) return html`<${Badge} tone="dot bad">${offline(topic)} without leader<//>`;
  const silent = state.cluster.nodes.find((node) => node.silent && topic.leaders.includes(node.name));
  if (silent) return html`<${Badge} tone="dot bad">${silent.name} does not answer<//>`;
  if (topic.damaged) return html`<${Badge} tone="dot bad">damaged<//>`;
  if (topic.under_replicated > 0) return html`<${Badge} tone="dot warn">${topic.under_replicated} under-replicated<//>`;
  return html`<${Badge} tone="dot good">in sync<//>`;
}

function Settings({ values = {} }) {
  const fields = (common) => Object.entries(state.session.topic_settings).filter(([name]) => COMMON.includes(name) === common).map(([name, hint]) => html`
    <${Field} label=${name} hint=${hint}>
      <${Input} name=${name} defaultValue=${values[name]} required=${name in values} placeholder=${EXAMPLES[name] ?? "default"} />
    <//>`);
  return html`<div class="pairs">${fields(true)}</div><details><summary>More settings</summary><div class="pairs">${fields(false)}</div></details>`;
}

const changed = (fields, before = {}) => Object.fromEntries(Object.entries(fields).filter(([name, value]) => value && value !== before[name]));

async function create({ name, ...fields }) {
  await post("create-topic", { name, settings: changed(fields) });
  toast(`Topic ${name} was created.`);
  navigate(address("/topic", { name }));
}

// A change with consequences is made by a second form, so that Enter in a field never makes it.
export function AlterTopic({ topic: { name, settings: present } }) {
  const [before] = useState(present); // what others change meanwhile is not undone
  const [plan, setPlan] = useState();
  const [frame, edits] = [useRef(), useRef(0)];
  const forget = () => (edits.current++, setPlan());
  async function alter(settings, accepted) {
    const asked = edits.current;
    const isEdited = Object.keys(settings).length > 0;
    const { is_changed, consequences } = isEdited ? await post("alter-topic", { name, settings, accepted }) : {};
    if (is_changed) toast(`Changed ${Object.keys(settings).join(", ")}.`);
    if (is_changed || !isEdited) frame.current?.closest("dialog").close();
    else if (asked === edits.current) setPlan({ settings, consequences });
  }
  useEffect(() => {
    if (plan) frame.current.scrollIntoView({ block: "end" });
  }, [plan]);
  return html`
    <div ref=${frame}>
      <${Form} submit="Save" tone=${plan ? "" : "primary"} stays run=${(fields) => alter(changed(fields, before), false)} onInput=${forget}>
        <${Settings} values=${before} />
      <//>
      ${plan && html`
        <${Form} submit="Change anyway" tone="danger" stays run=${() => alter(plan.settings, true)}>
          <p>Nothing has changed yet.</p>
          <${Warnings} sentences=${plan.consequences} />
        <//>`}
    </div>`;
}

const Notice = ({ text, parts }) => html`
  <p>${capitalized(text)}${parts.length ? html`: <${List}>${parts.map((one) => html`<${PartLink} key=${one.id} part=${one} />`)}<//>` : "."}</p>`;

export function DeleteTopic({ name }) {
  const [typed, setTyped] = useState("");
  const [deletion, setDeletion] = useState();
  useEffect(() => {
    const unknown = (error) => ({ notices: [{ text: `its writers and readers are not known: ${error.message}`, parts: [] }] });
    get("deletion", { topic: name }).catch(unknown).then(setDeletion);
  }, []);
  async function run() {
    await post("delete-topic", { name, typed });
    toast(`Topic ${name} was deleted.`);
    navigate("/topics");
  }
  return html`
    <${Form} submit="Delete for good" tone="danger" disabled=${typed !== name || !deletion} run=${run}>
      <p>This deletes <b>${deletion?.content ?? `topic ${name} with all its records`}</b>, on every node. It cannot be undone.</p>
      <div class="notice ${deletion?.notices.length ? "warn" : ""} users" role="status">
        ${!deletion ? "Looking for its writers and readers…" : html`
          ${deletion.notices.length ? deletion.notices.map(Notice) : html`<p>No program is known to write or read it.</p>`}
          <small>Readers without a group are not known.</small>`}
      </div>
      <${Field} label="Type the topic's name"><${Input} onInput=${(event) => setTyped(event.target.value)} /><//>
    <//>`;
}

export function TopicsPage() {
  useFeed({ page: "topics" });
  const [part, setPart] = useState("");
  const [internal, setInternal] = useState(false);
  if (!state.cluster) return html`<${Empty}>Asking the cluster…<//>`;
  const topics = state.cluster.topics.filter((one) => (internal || !isInternal(one)) && one.name.toLowerCase().includes(part.toLowerCase()));
  const readers = (topic) => [
    ...(state.groups?.groups ?? []).filter((group) => group.topics.includes(topic.name))
      .map(({ name }) => html`<${GroupLink} key=${name} name=${name} />`),
    ...(state.apps ?? []).filter((app) => app.tasks?.some((task) => task.inputs.includes(topic.name)))
      .map(({ name }) => html`<span><${AppLink} name=${name} /> <small>app</small></span>`),
  ];
  return html`
    <${Heading} title="Topics">
      <${Input} type="search" aria-label="Find a topic" placeholder="Find a topic" onInput=${(event) => setPart(event.target.value)} />
      <${Check} checked=${internal} set=${setInternal}>Internal<//>
      <${Change} label="Create topic" tone="primary">
        <${Form} submit="Create" run=${create}>
          <${Field} label="Name" hint="Settings that you leave empty get the cluster's defaults."><${Input} name="name" required /><//>
          <${Settings} />
        <//>
      <//>
    <//>
    <${Card}>
      <${Table} rows=${topics} empty=${part ? "No topic has such a name." : "There are no topics yet."} columns=${{
        Topic: (one) => html`<${TopicLink} name=${one.name} />`,
        Health: (one) => html`<${TopicHealth} topic=${one} />`,
        ">Partitions": (one) => html`${one.leaders.length} <small title="replicas">× ${one.replicas}</small>`,
        ">Records": (one) => upTo(one.records, one.has_gaps),
        ">Size": (one) => size(one.size),
        ">Rate": (one) => html`<span class="beside">${rate(one.rate)}<${Sparkline} of="topics ${one.name}" /></span>`,
        "Read by": (one) => html`<${List}>${readers(one)}<//>`,
      }} />
    <//>`;
}
