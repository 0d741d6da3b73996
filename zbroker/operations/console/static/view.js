// One view: its SQL, its last refresh, and its rows. Of a large view, it has the rows that have changed last.
import { html, useMemo, useState } from "./preact.js";
import { columnsOf } from "./columns.js";
import { ago, exactTime, number } from "./format.js";
import { Card, Empty, Figure, Heading, List, Problem, TopicLink } from "./parts.js";
import { state, useFeed } from "./store.js";
import { TroubleOf, flowAddress } from "./flow.js";
import { RecordDialog } from "./record.js";
import { Records, Rows } from "./topic.js";

const ROWS_SHOWN = 50;

// A key's newest record is its row, unless that record is a tombstone.
function presentRows(records) {
  const keys = new Set();
  const isNewest = ({ key }) => key?.cut || (!keys.has(key?.text) && keys.add(key?.text));
  return records.filter(isNewest).filter((row) => row.value).slice(0, ROWS_SHOWN);
}

function optionsOf({ key_fields: keys = [], each, margin, whole = [], start, time_zone: zone, every }) {
  const options = { "--key-field": keys.join(", "), "--each": each, "--margin": margin && `${margin / 1000}s`, "--whole": whole.join(", "), "--from": start, "--time-zone": zone, "--every": every && `${every / 1000}s` };
  return Object.entries(options).filter(([, value]) => value);
}

function Definition({ name, view }) {
  const topics = (names) => html`<${List}>${names.map((one) => html`<${TopicLink} key=${one} name=${one} />`)}<//>`;
  const options = optionsOf(view.definition);
  return html`
    <dl class="figures">
      <${Figure} label="Last refresh" note=${view.refreshed_at && exactTime(view.refreshed_at)}>${view.refreshed_at ? ago(view.refreshed_at) : "never"}<//>
      <${Figure} label="Lag" note="records">${number(view.lag)}<//>
      <${Figure} label="Reads">${topics(view.inputs)}<//>
      <${Figure} label="Writes">${topics([name])}<//>
    </dl>
    <${Card} title="SQL" aside=${view.is_cut && html`<small>The cluster keeps only the beginning of this query.</small>`}>
      <pre class="sql">${view.definition.sql}</pre>
      ${options.length > 0 && html`<p class="legend">${options.map(([option, value]) => html`<code>${option} ${value}</code>`)}</p>`}
    <//>`;
}

export function ViewPage({ query: { name = "" } }) {
  const [view, setView] = useState();
  const [flow, setFlow] = useState();
  const [present, setPresent] = useState();
  const [opened, open] = useState();
  const records = useMemo(() => Object.assign(new Records(true), { view: setView, flow: setFlow, present: setPresent }), []);
  useFeed({ page: "view", name, records: true, live: true }, records);
  const rows = present ?? presentRows(records.rows);
  const columns = useMemo(() => present && columnsOf(present, records.columns), [present]) ?? records.columns;
  return html`
    <${Heading} title=${name} above=${html`<a href=${flowAddress(`group:${name}`)}>Flow</a>`}><small>view</small><//>
    <${TroubleOf} flow=${flow} name=${name} />
    <${Problem} error=${state.problems.view} />
    ${view && state.cluster ? html`<${Definition} name=${name} view=${view} />` : !state.problems.view && html`<${Empty}>Asking the cluster…<//>`}
    ${view && html`
      <${Card} title=${present ? "Rows" : "Newest rows"} aside=${html`<small>${present ? "All rows" : "The rows that have changed last"}. The topic's page has all changes.</small>`}>
        <${Problem} error=${state.problems.records} />
        ${rows.length ? html`<${Rows} rows=${rows} columns=${columns} query=${{ name }} open=${open} />`
          : !state.problems.records && html`<${Empty}>${present ? "The view has no rows." : records.done ? "Its latest changes leave no row to show." : "Reading…"}<//>`}
      <//>`}
    ${opened && html`<${RecordDialog} name=${name} row=${opened} onClose=${() => open()} />`}`;
}
