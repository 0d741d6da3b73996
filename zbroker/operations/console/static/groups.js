// Consumer groups with their lag.
import { html, useRef, useState } from "./preact.js";
import { count, digits, duration, number, parseTime, rate, upTo, zone } from "./format.js";
import { Badge, Bar, Card, Change, Empty, Field, Figure, Form, GroupLink, Heading, Input, Lag, List, Select, Table, TopicLink, Warnings } from "./parts.js";
import { address, navigate, post, state, toast, useFeed } from "./store.js";
import { AppCard } from "./apps.js";

const TARGETS = [["earliest", "the oldest record"], ["latest", "the end"], ["time", "a time"], ["offset", "an offset"], ["shift", "back or forward"]];
const STATES = { stable: ["good", "stable"], assigning: ["warn", "rebalancing"], empty: ["", "empty"] };
const placeOf = (one) => `${one.topic}/${one.partition}`;
// The ids of Kafka's classic members begin with their names.
const shortId = ({ id, instance, client }) => (id.startsWith(`${instance || client}-`) ? id.slice(-8) : id.slice(0, 8));
const memberName = (member) => member.instance || member.client || shortId(member);
// A view's worker commits without joining, so its group's state says nothing.
const ViewLink = ({ name, children }) => html`<a href=${address("/view", { name })}>${children}</a>`;
const GroupState = ({ group }) => (group.is_view ? html`<${ViewLink} name=${group.name}>view<//>`
  : html`<${Badge} tone="dot ${STATES[group.state][0]}">${STATES[group.state][1]}<//>`);

function catchUp({ lag, deleted, pace, behind_at_most: seconds }) {
  if (Number(deleted)) return `missed ${count(deleted, "deleted record")}`;
  if (seconds) return `under ${duration(seconds)} behind`;
  if (lag === "0") return "now";
  if (lag == null) return "–";
  if (!pace) return "measuring…";
  if (pace.seconds_left == null) return "never at this rate";
  return pace.seconds_left ? `in ${duration(Math.max(1, pace.seconds_left))}` : "keeps up";
}

// The dry run fills the second form, and only that form's offsets are committed.
function Reset({ group: { name, topics }, onDone }) {
  const [to, setTo] = useState("earliest");
  const [plan, setPlan] = useState();
  const edits = useRef(0);
  const forget = () => (edits.current++, setPlan());
  async function dryRun({ at, topic }) {
    forget();
    const asked = edits.current;
    const found = await post("plan-reset", { name, to, topic, at: to === "time" ? parseTime(at) : digits(at) });
    if (asked === edits.current) setPlan(found);
  }
  async function commit(fields) {
    await post("reset-group", { name, offsets: plan.map((one) => [one.topic, one.partition, digits(fields[placeOf(one)] ?? one.after)]) });
    toast(`The group was reset in ${count(plan.length, "partition")}.`);
    onDone();
  }
  const [label, placeholder] = { time: [`Time (${zone()})`, "-1h or 2026-03-01 14:30"], offset: ["Offset", "0"], shift: ["By offsets", "-100"] }[to] ?? [];
  return html`
    <${Form} submit="Dry run" tone=${plan ? "" : "primary"} stays run=${dryRun} onInput=${forget}>
      <div class="row">
        <${Field} label="Move to" wide><${Select} options=${TARGETS} onChange=${(event) => setTo(event.target.value)} /><//>
        ${label && html`<${Field} key=${to} label=${label} wide><${Input} name="at" required placeholder=${placeholder} /><//>`}
        <${Field} label="In" wide><${Select} name="topic" options=${[["", "all its topics"], ...topics.map((one) => [one, one])]} /><//>
      </div>
    <//>
    ${plan && html`
      <${Form} submit="Commit these offsets" tone="danger" run=${commit}>
        <p>Nothing has changed yet. A lower offset repeats records, and a higher one skips them.</p>
        <div class="card">
          <${Table} rows=${plan} keyOf=${placeOf} columns=${{
            Partition: placeOf,
            ">Committed": (one) => number(one.before),
            ">New offset": (one) => html`<${Input} name=${placeOf(one)} aria-label="New offset of ${placeOf(one)}" size="10" required defaultValue=${one.after} />`,
          }} />
        </div>
      <//>`}`;
}

const Members = ({ group }) => html`
  <${Card} title="Members" aside=${html`<${GroupState} group=${group} />`}>
    <${Table} rows=${group.members} keyOf=${(one) => one.id} empty="No consumer of this group is running." columns=${{
      Member: (one) => html`<b><bdi>${memberName(one)}</bdi></b> <small class="mono">${shortId(one)}</small>`,
      State: (one) => one.state,
      Subscription: (one) => one.topics.join(", "),
      ">Partitions": (one) => one.assignment.length,
      ">Last heartbeat": (one) => `${duration(one.heard)} ago`,
    }} />
  <//>`;

function Group({ group, refresh }) {
  const { name, members, offsets } = group;
  const largest = Math.max(...offsets.map((one) => one.lag));
  async function remove() {
    await post("delete-group", { name });
    toast("The group was deleted.");
    navigate("/groups");
  }
  const link = (one) => address("/topic", { name: one.topic, partition: one.partition, seek: "offset", at: one.offset ?? "0" });
  return html`
    <${Heading} title=${name} above=${html`<a href="/groups">Groups</a>`}>
      ${!group.is_view && html`<${Change} label="Reset offsets"><${Reset} group=${group} onDone=${refresh} /><//>`}
      <${Change} label="Delete" title="Delete the group">
        <${Form} submit="Delete for good" tone="danger" run=${remove}>
          <p>This deletes <b><bdi>${name}</bdi></b> and its committed offsets. The records stay.</p>
          <${Warnings} sentences=${state.groups.warnings} />
        <//>
      <//>
    <//>
    <dl class="figures">
      <${Lag} of=${group} />
      <${Figure} label="Up to date">${catchUp(group)}<//>
      <${Figure} label="Reads">${rate(group.pace?.rate)}<//>
      ${group.is_view ? html`<${Figure} label="Belongs to" note="whose page shows if it runs"><${ViewLink} name=${name}>the view<//><//>`
        : html`<${Figure} label="Members" note="coordinated by ${group.coordinator}">${members.length}<//>`}
    </dl>
    <${Card} title="Partitions" aside=${html`<small>A partition's link shows the records that the group reads next.</small>`}>
      <${Table} rows=${offsets} keyOf=${placeOf} empty="The group has read nothing yet." columns=${{
        Partition: (one) => html`<a class="name" href=${link(one)}>${placeOf(one)}</a>`,
        Member: (one) => members.filter(({ id }) => id === one.member).map(memberName)[0] ?? "–",
        ">Committed": (one) => number(one.offset),
        ">End": (one) => number(one.high_watermark),
        ">Lag": (one) => html`<span class="beside">${upTo(one.lag, one.counts_erased)}<${Bar} share=${one.lag / largest} /></span>`,
        ">Rate": (one) => rate(one.pace?.rate),
        "Up to date": catchUp,
      }} />
    <//>
    ${!group.is_view && html`<${Members} group=${group} />`}`;
}

export function GroupsPage({ query: { name } }) {
  const [round, setRound] = useState(0);
  useFeed({ page: "groups", name }, {}, round);
  const group = state.groups?.groups.find((one) => one.name === name);
  if (!state.groups || (group && !group.offsets)) return html`<${Empty}>Asking the cluster…<//>`;
  if (group) return html`<${Group} group=${group} refresh=${() => setRound(round + 1)} />`;
  const missing = state.groups.missing && html`<p class="notice warn">A coordinator does not answer, so groups may be missing.</p>`;
  if (name) return html`<${Heading} title=${name} />${missing || html`<${Empty}>There is no such group, or you have no right to it.<//>`}`;
  return html`
    <${Heading} title="Groups" />
    ${missing}
    <${Card} title="Consumer groups">
      <${Table} rows=${state.groups.groups} empty=${missing ? "No group is known." : html`There are no groups yet. <code>zbroker consume TOPIC --group NAME</code> starts one.`} columns=${{
        Group: (one) => html`<${GroupLink} name=${one.name} />`,
        State: (one) => html`<${GroupState} group=${one} />`,
        Topics: (one) => html`<${List}>${one.topics.map((topic) => html`<${TopicLink} key=${topic} name=${topic} />`)}<//>`,
        ">Members": (one) => number(one.is_view ? null : one.member_count),
        ">Lag": (one) => upTo(one.lag, one.counts_erased),
        ">Rate": (one) => rate(one.pace?.rate),
        "Up to date": catchUp,
      }} />
    <//>
    ${state.apps?.map((app) => html`<${AppCard} key=${app.name} app=${app} />`)}`;
}
