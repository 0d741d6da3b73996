// One topic: its records with search and live tail, its plot, and its partitions.
import { Component, html, useLayoutEffect, useMemo, useRef, useState } from "./preact.js";
import { ago, count, digits, exactTime, isInternal, number, parseTime, rate, shownFilter, size, zone, zonedFilter } from "./format.js";
import { Badge, Bar, Card, Change, Empty, Field, FilterField, Heading, Input, List, Problem, Select, Table, Time, fieldsOf } from "./parts.js";
import { address, download, navigate, state, update, useFeed } from "./store.js";
import { COLUMNS_MAX, Cells, columnsOf } from "./columns.js";
import { flowAddress } from "./flow.js";
import { startOf, useErasures } from "./following.js";
import { PlotCard } from "./plot.js";
import { Bytes, ENCODINGS, Produce, RecordDialog, partitionOptions } from "./record.js";
import { SchemaCard, labelOf } from "./schema.js";
import { AlterTopic, DeleteTopic, TopicHealth } from "./topics.js";

const ROWS_MAX = 200;
const NO_COLUMNS = [];
const isFiltered = (query) => query.key || query.contains || query.where;
const sizes = (one) => (one.unpacked_size === one.size ? size(one.size) : `${size(one.size)} (${size(one.unpacked_size)} unpacked)`);
const SEEKS = [["newest", "newest"], ["oldest", "oldest"], ["time", "a time"], ["offset", "an offset"]];

// The records of one query: those that the search has found, below those that the tail has brought.
class Records {
  constructor(live) {
    Object.assign(this, { live, stopped: false, columns: [] });
    this.begin({ offline: [] }, "");
  }

  // The events of feed.py.
  begin = ({ offline, ...origin }, id) => this.set({
    id, origin, found: [], fresh: [], ranges: [], done: false, overflowed: false, skipped: 0, behind: 0,
    notes: offline.length ? [`Partitions without a leader are left out: ${offline.join(", ")}.`] : [],
  });
  page = ({ rows, ranges, done }) => this.set({ found: rows, ranges, done });
  note = (text) => this.set({ notes: [...new Set([...this.notes, text])].slice(-5) });
  tail = ({ rows, skipped, behind }, id) => {
    const fresh = skipped > 0 ? rows : [...rows, ...this.fresh];
    const overflowed = this.overflowed || skipped > 0 || fresh.length > ROWS_MAX;
    this.set({ id, behind, overflowed, skipped, fresh: fresh.slice(0, ROWS_MAX) });
  };
  // A paused tail stays paused, and a stopped search stays stopped.
  forget() {
    this.columns = [];
    this.begin({ offline: [] }, "");
    if (this.stopped) this.note("Records were erased. Search again.");
  }
  lastId = () => (this.done ? this.id : "");

  set(changes) {
    const isShown = "id" in this;
    Object.assign(this, changes);
    this.columns = columnsOf(this.rows, this.columns);
    if (isShown) update();
  }

  get rows() {
    const rows = this.overflowed ? this.fresh : [...this.fresh, ...this.found].slice(0, ROWS_MAX);
    return rows.filter((row) => BigInt(row.offset) >= startOf(this.origin, row.partition));
  }

  // A range without the offsets that have expired since it was read.
  kept = (range) => {
    const start = startOf(this.origin, range.partition);
    const raised = ["start", "first", "next", "end"].filter((edge) => BigInt(range[edge]) < start);
    return { ...range, ...Object.fromEntries(raised.map((edge) => [edge, String(start)])) };
  };

  // The offsets that the rows stand for, now that the tail has added some and pushed others out.
  covered(follows) {
    if (!follows || !this.id) return this.ranges;
    const ends = new Map(this.id.split(".")[1].split("_").map((pair) => pair.split("-")));
    const oldest = new Map(this.rows.map((row) => [row.partition, row.offset]));
    const pushedOut = this.overflowed || this.fresh.length + this.found.length > ROWS_MAX;
    return this.ranges.map((range) => {
      const end = ends.get(range.partition);
      return { ...range, end, next: end, first: pushedOut ? (oldest.get(range.partition) ?? end) : range.first };
    });
  }
}

function Filter({ query, partitions, onSearch }) {
  const form = useRef();
  const [seek, setSeek] = useState(query.seek ?? "newest");
  const [error, setError] = useState();
  useLayoutEffect(() => {
    form.current.reset(); // the address has changed, by the Back button perhaps
    setSeek(query.seek ?? "newest");
  }, [location.search, state.utc]);
  function onSubmit(event) {
    event.preventDefault();
    const { part: contains, ...fields } = fieldsOf(event.target); // a field "contains" would hide the form's method
    try {
      const at = seek === "time" ? parseTime(fields.at) : digits(fields.at);
      setError();
      onSearch({ ...fields, where: zonedFilter(fields.where), contains, at, seek: seek !== "newest" && seek, encoding: fields.encoding !== "text" && fields.encoding });
    } catch (error) {
      setError(error);
    }
  }
  const at = seek !== query.seek ? "" : seek === "time" ? exactTime(query.at) : query.at;
  return html`
    <form class="body" role="search" ref=${form} onSubmit=${onSubmit}>
      <div class="row">
        <${FilterField} text=${shownFilter(query.where)} />
        <${Field} label="Contains" wide><${Input} name="part" defaultValue=${query.contains ?? ""} placeholder="any text" /><//>
        <${Field} label="Key is" wide><${Input} name="key" defaultValue=${query.key ?? ""} placeholder="the whole key" /><//>
        <${Field} label="Key as"><${Select} name="encoding" initial=${query.encoding} options=${ENCODINGS} /><//>
        <${Field} label="Partition">
          <${Select} name="partition" initial=${query.partition === "all" ? "" : query.partition} options=${[["", "all"], ...partitionOptions(partitions)]} />
        <//>
        <${Field} label="Start at"><${Select} initial=${query.seek} options=${SEEKS} onChange=${(event) => setSeek(event.target.value)} /><//>
        ${(seek === "time" || seek === "offset") && html`
          <${Field} key=${seek} label=${seek === "time" ? `Time (${zone()})` : "Offset"} wide>
            <${Input} name="at" required defaultValue=${at} placeholder=${seek === "time" ? "-15m or 2026-03-01 14:30" : "0"} />
          <//>`}
        <button>Search</button>
      </div>
      <${Problem} error=${error} />
    </form>`;
}

class Row extends Component {
  shouldComponentUpdate({ row, age, utc, columns }) {
    return row !== this.props.row || columns !== this.props.columns || age !== this.props.age || utc !== this.props.utc;
  }

  render({ row, open, columns }) {
    return html`
      <div class="record" role="row" onClick=${() => open(row)}>
        <span role="cell">
          <button aria-label="Open partition ${row.partition}, offset ${row.offset}"><small>${row.partition} /</small> ${number(row.offset)}</button>
        </span>
        <span role="cell"><${Time} ms=${row.timestamp} /></span>
        <span role="cell" class="key"><${Bytes} shown=${row.key} limit=${80} /></span>
        ${columns.length && row.cells.length ? html`<${Cells} row=${row} columns=${columns} />` : html`
          <span role="cell" class="value"><${Bytes} shown=${row.value} missing="null: tombstone" limit=${200} /></span>`}
        <small role="cell" class="right">${row.headers > 0 && `${count(row.headers, "header")} · `}${size(row.value?.size)}</small>
      </div>`;
  }
}

function moveFocus(event) {
  const row = event.target.closest(".record");
  const { firstElementChild: Home, lastElementChild: End } = row.parentNode;
  const to = { ArrowDown: row.nextElementSibling, ArrowUp: row.previousElementSibling, Home, End }[event.key];
  if (!to) return;
  event.preventDefault();
  to.querySelector("button").focus();
}

function Coverage({ records, ranges, query }) {
  const total = (from, to) => ranges.reduce((sum, one) => sum + BigInt(one[to]) - BigInt(one[from]), 0n);
  const [read, all] = [total("first", "next"), total("start", "end")];
  const span = (from, to) => (from === to ? "none" : `${number(from)} to ${number(BigInt(to) - 1n)}`);
  const where = ranges.length === 1 ? `partition ${ranges[0].partition}` : count(ranges.length, "partition");
  const noun = isFiltered(query) ? "matching record" : "record";
  return html`
    <details class="coverage grow">
      <summary>
        ${!records.done && (records.stopped ? "Stopped: " : "Searching: ")}<b>${count(records.rows.length, noun)}</b>
        ${records.skipped > 0 && `, and ${number(records.skipped)} more since the last update`}
        ${` · read ${number(read)} of ${count(all, "offset")} in ${where}`}
      </summary>
      <ul>${ranges.map((one) => html`<li>partition ${one.partition}: read ${span(one.first, one.next)}; it has ${span(one.start, one.end)}</li>`)}</ul>
    </details>`;
}

// The address of another tab of the same selection of records.
const tabOf = ({ name, where, key, encoding, contains, partition }, more) => address("/topic", { name, ...more, where, key, encoding, contains, partition });

export function Rows({ rows, columns, query, open, pause }) {
  const title = ({ name, numeric }) => html`
    <span role="columnheader" class=${numeric ? "right" : ""} title=${numeric ? `Plot ${name}` : name}>
      ${numeric ? html`<a href=${tabOf(query, { tab: "plot", field: name })}><bdi>${labelOf(name)}</bdi></a>` : html`<bdi>${labelOf(name)}</bdi>`}
    </span>`;
  const key = Math.min(28, Math.max(8, ...rows.map((row) => (row.key ? row.key.text.length + (row.key.form === "text" ? 0 : 12) : 0))));
  const tracks = [key, ...columns.map((one) => Math.max(one.width, Math.min(24, labelOf(one.name).length)))].map((width) => `${Math.ceil(7.8 * width) + 12}px`).join(" ");
  return html`
    <div role="table" aria-label="Records" class=${columns.length ? "columns" : ""} style=${{ "--tracks": tracks, "--count": String(columns.length) }}>
      <div>
        <div class="record titles" role="row">
          ${["Partition / offset", `Time (${zone()})`, "Key"].map((text) => html`<span role="columnheader">${text}</span>`)}
          ${columns.length ? columns.map(title) : html`<span role="columnheader">Value</span>`}
          <span role="columnheader">Size</span>
        </div>
        <div role="rowgroup" onKeyDown=${moveFocus} onfocusin=${pause} onMouseDown=${pause}>
          ${rows.map((row) => html`<${Row} key="${row.partition} ${row.offset}" ...${{ row, columns, open }} age=${ago(row.timestamp)} utc=${state.utc} />`)}
        </div>
      </div>
    </div>`;
}

function RecordsCard({ query, partitions }) {
  const { name } = query;
  const follows = (query.seek ?? "newest") === "newest" && !query.before && !query.after;
  const [round, setRound] = useState(0);
  const [opened, open] = useState();
  const records = useMemo(() => new Records(follows), [location.search, round]);
  const [reading, setReading] = useState(0);
  useErasures(records.origin, () => (records.forget(), setReading(reading + 1)));
  useFeed({ ...query, page: "topic", records: !records.stopped, live: records.live }, records, useMemo(() => ({}), [records, reading]));
  const [{ rows }, ranges, error] = [records, records.covered(follows).map(records.kept), state.problems.records];
  const [asText, setAsText] = useState(false);
  const columns = asText ? NO_COLUMNS : records.columns;
  const to = (changes) => address("/topic", { ...query, before: "", after: "", ...changes });
  const turn = (label, side, edge, limit) => {
    const can = (records.done || records.stopped) && ranges.some((one) => one[edge] !== one[limit]);
    const go = () => can && navigate(to({ [side]: ranges.map((one) => `${one.partition}-${one[edge]}`).join("_") }));
    return html`<button aria-disabled=${!can} onClick=${go}>${label}</button>`;
  };
  const search = (fields) => (navigate(to(fields)), setRound(round + 1));
  const toggle = () => (follows ? records.set({ live: !records.live, stopped: false }) : navigate(to({ seek: "", at: "" })));
  const pause = () => records.live && records.done && records.set({ live: false }); // or the row would move away
  const none = isFiltered(query) ? "No record matches. Upper and lower case count." : "There are no records here.";
  return html`
    <${Card}>
      <${Filter} query=${query} partitions=${partitions} onSearch=${search} />
      <div class="toolbar buttons">
        <button class="live" aria-pressed=${records.live} onClick=${toggle}>${follows && !records.live ? "Paused" : "Live tail"}</button>
        ${ranges.length ? html`<${Coverage} records=${records} ranges=${ranges} query=${query} />` : html`<span class="grow" />`}
        ${!records.done && !records.stopped && ranges.length > 0 && html`<button onClick=${() => records.set({ stopped: true, live: false })}>Stop</button>`}
        ${records.columns.length > 0 && html`<button aria-pressed=${!asText} onClick=${() => setAsText(!asText)}>Columns</button>`}
        ${turn("Newer", "after", "next", "end")}${turn("Older", "before", "first", "start")}
        ${!error && html`<a class="button" download="" title="All matching records, as JSON lines" href=${download("export", query)}>Export</a>`}
      </div>
      <${Problem} error=${error} />
      ${records.notes.map((text) => html`<p class="notice warn">${text}</p>`)}
      ${columns.length === COLUMNS_MAX && html`<p class="notice">These are the first ${COLUMNS_MAX} fields. Open a record to see all.</p>`}
      ${records.live && records.behind > 100000 && html`<p class="notice warn">The tail is ${count(records.behind, "record")} behind.</p>`}
      ${rows.length ? html`<${Rows} ...${{ rows, columns, query, open, pause }} />`
        : !error && !state.problems.stream && !records.stopped && html`<${Empty}>${records.done ? `${none}${records.live ? " New ones appear as they come." : ""}` : "Reading…"}<//>`}
    <//>
    ${opened && html`<${RecordDialog} name=${name} row=${opened} onClose=${() => open()} />`}`;
}

function PartitionsCard({ name, topic }) {
  useFeed({ page: "topic", name });
  if (!topic) return html`<${Empty}>The topic is not known.<//>`;
  const largest = Math.max(...topic.partitions.map((one) => one.size));
  const replica = (one) => (node) => {
    if (state.cluster.nodes.some(({ name, silent }) => name === node && silent)) return html`<${Badge} tone="bad">${node} does not answer<//>`;
    return one.isr.includes(node) ? html`<${Badge}>${node}<//>` : html`<${Badge} tone="warn">${node} behind<//>`;
  };
  return html`
    <${Card}>
      <${Table} rows=${topic.partitions} keyOf=${(one) => one.partition} columns=${{
        Partition: (one) => html`<a class="name" href=${address("/topic", { name, partition: one.partition })}>${name}/${one.partition}</a>`,
        Leader: (one) => one.leader ?? html`<${Badge} tone="bad">none<//>`,
        Replicas: (one) => html`<${List}>${one.replicas.map(replica(one))}<//>`,
        ">Start offset": (one) => number(one.start_offset),
        ">High watermark": (one) => number(one.high_watermark),
        ">Rate": (one) => rate(one.records_rate),
        ">Size": (one) => html`<span class="beside">${sizes(one)}<${Bar} share=${one.size / largest} /></span>`,
      }} />
    <//>
    <${Card} title="Settings">
      <dl class="settings">${Object.entries(topic.settings).map(([setting, value]) => html`<div><dt>${setting}</dt><dd>${value}</dd></div>`)}</dl>
    <//>`;
}

export function TopicPage({ query }) {
  const { name, tab } = query;
  const summary = state.cluster?.topics.find((one) => one.name === name);
  const topic = state.cluster?.topic?.name === name && state.cluster?.topic;
  const partitions = summary?.leaders.length ?? 0;
  return html`
    <${Heading} title=${name} above=${html`<a href="/topics">Topics</a>`}>
      ${topic && !isInternal(topic) && html`<a class="button" href=${flowAddress(`topic:${name}`)}>Show in the flow</a>`}
      ${topic && !name.startsWith("__") && html`
        <${Change} label="Produce" title="Produce to ${name}" tone="primary"><${Produce} name=${name} partitions=${partitions} /><//>
        <${Change} label="Change" title="Change ${name}"><${AlterTopic} topic=${topic} /><//>
        <${Change} label="Delete" title="Delete ${name}"><${DeleteTopic} name=${name} /><//>`}
    <//>
    <div class="tabs">
      <nav aria-label="Topic">
        <a href=${tab === "plot" ? tabOf(query) : address("/topic", { name })} aria-current=${tab ? null : "page"}>Records</a>
        <a href=${tabOf(query, { tab: "plot" })} aria-current=${tab === "plot" ? "page" : null}>Plot</a>
        <a href=${address("/topic", { name, tab: "partitions" })} aria-current=${tab === "partitions" ? "page" : null}>Partitions</a>
        ${topic?.schema && html`<a href=${address("/topic", { name, tab: "schema" })} aria-current=${tab === "schema" ? "page" : null}>Schema</a>`}
      </nav>
      ${summary && html`
        <span class="buttons">
          <small>${count(partitions, "partition")}${summary.size && ` · ${sizes(summary)} · ${rate(summary.rate)}`}</small><${TopicHealth} topic=${summary} />
        </span>`}
    </div>
    ${tab === "plot" ? html`<${PlotCard} query=${query} />`
      : tab === "schema" && topic?.schema ? html`<${SchemaCard} name=${name} schema=${topic.schema} />`
      : tab ? html`<${PartitionsCard} name=${name} topic=${topic} />` : html`<${RecordsCard} query=${query} partitions=${partitions} />`}`;
}
