// One view: its SQL, its last refresh, and its rows in pages (see present_rows.py).
import { html, useMemo, useRef, useState } from "./preact.js";
import { columnsOf } from "./columns.js";
import { ago, count, exactTime, number } from "./format.js";
import { Badge, Card, Empty, Figure, Heading, Lag, List, Problem, TopicLink } from "./parts.js";
import { address, navigate, state, useFeed } from "./store.js";
import { TroubleOf, flowAddress } from "./flow.js";
import { RecordDialog } from "./record.js";
import { Rows } from "./topic.js";

function optionsOf({ key_fields: keys = [], each, margin, whole = [], start, time_zone: zone, every }) {
  const options = { "--key-field": keys.join(", "), "--each": each, "--margin": margin && `${margin / 1000}s`, "--whole": whole.join(", "), "--from": start, "--time-zone": zone, "--every": every && `${every / 1000}s` };
  return Object.entries(options).filter(([, value]) => value);
}

function Definition({ name, view, changedAt }) {
  const refreshedAt = Math.max(view.refreshed_at ?? 0, changedAt ?? 0); // rows may be newer than the last commit
  const topic = (one) => (view.deleted_inputs.includes(one) ? html`<span key=${one}>${one} <${Badge} tone="bad">deleted<//></span>` : html`<${TopicLink} key=${one} name=${one} />`);
  const topics = (names) => (names.length ? html`<${List}>${names.map(topic)}<//>` : "–");
  const options = optionsOf(view.definition ?? {});
  return html`
    <dl class="figures">
      <${Figure} label=${view.behind_at_most ? "Last known refresh" : "Last refresh"} note=${refreshedAt > 0 && exactTime(refreshedAt)}>
        ${refreshedAt ? ago(refreshedAt) : view.definition ? "never" : "–"}
      <//>
      <${Lag} of=${view} />
      <${Figure} label="Reads">${topics(view.inputs)}<//>
      <${Figure} label="Writes">${topics([name])}<//>
    </dl>
    <${Card} title="SQL" aside=${view.is_cut && html`<small>The cluster keeps only the beginning of this query.</small>`}>
      ${view.definition ? html`<pre class="sql">${view.definition.sql}</pre>`
        : html`<${Empty}>The cluster keeps the SQL only with the view's offsets in topics that exist, and that you may read.<//>`}
      ${options.length > 0 && html`<p class="legend">${options.map(([option, value]) => html`<code>${option} ${value}</code>`)}</p>`}
    <//>`;
}

function Pages({ name, present: { count: total, page, size, rows } }) {
  const [first, last] = [page * size, Math.max(0, Math.ceil(total / size) - 1)];
  const turn = (label, to) => {
    const can = to >= 0 && to <= last && to !== Number(page);
    return html`<button aria-disabled=${!can} onClick=${() => can && navigate(address("/view", { name, rows: to }))}>${label}</button>`;
  };
  return html`
    <span class="buttons">
      <span class="coverage">${last > 0 && `${number(first + 1)} to ${number(first + rows.length)} of `}<b>${count(total, "row")}</b></span>
      ${last > 0 && html`${turn("First", 0)}${turn("Previous", page - 1)}${turn("Next", Number(page) + 1)}${turn("Last", last)}`}
    </span>`;
}

export function ViewPage({ query: { name = "", rows: page } }) {
  const [view, setView] = useState();
  const [flow, setFlow] = useState();
  const [present, setPresent] = useState();
  const [note, setNote] = useState();
  const [opened, open] = useState();
  useFeed({ page: "view", name, rows: page }, { view: setView, flow: setFlow, present: setPresent, note: setNote });
  const columns = useRef([]);
  columns.current = useMemo(() => columnsOf(present?.rows ?? [], columns.current), [present]);
  const problem = state.problems.present;
  return html`
    <${Heading} title=${name} above=${html`<a href=${flowAddress(`group:${name}`)}>Flow</a>`}><small>view</small><//>
    <${TroubleOf} flow=${flow} name=${name} />
    <${Problem} error=${state.problems.view} />
    ${view && state.cluster ? html`<${Definition} name=${name} view=${view} changedAt=${present?.changed_at} />`
      : !state.problems.view && html`<${Empty}>Asking the cluster…<//>`}
    ${view && html`
      <${Card} title="Rows" aside=${present && html`<${Pages} name=${name} present=${present} />`}>
        <${Problem} error=${problem} />
        ${note && html`<p class="notice warn">${note}</p>`}
        ${present?.rows.length ? html`<${Rows} rows=${present.rows} columns=${columns.current} query=${{ name }} open=${open} />`
          : !problem && html`<${Empty}>${present ? "The view has no rows." : "Reading…"}<//>`}
      <//>`}
    ${opened && html`<${RecordDialog} name=${name} row=${opened} onClose=${() => open()} />`}`;
}
