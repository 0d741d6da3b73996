// A numeric field over time, a line for each key (see plot.py). The numbers of the event `plot` are not text.
import { html, useLayoutEffect, useMemo, useRef, useState } from "./preact.js";
import uPlot from "./uplot.js";
import { count, exactTime, number, parseTime, shownFilter, sum, zone, zonedFilter } from "./format.js";
import { Card, Empty, Field, FilterField, Input, Problem, Select, Table, Time, fieldsOf } from "./parts.js";
import { startOf, useErasures } from "./following.js";
import { labelOf } from "./schema.js";
import { address, isCurrent, navigate, state, update, useFeed } from "./store.js";

const PERIODS = [["5m", "last 5 minutes"], ["15m", "last 15 minutes"], ["1h", "last hour"], ["8h", "last 8 hours"], ["1d", "last 24 hours"],
  ["7d", "last 7 days"], ["30d", "last 30 days"], ["all", "all records"], ["fixed", "from … to …"]];
const PALETTE = ["#4c8df6", "#e8931c", "#1fb8a3", "#a478f0", "#ec6c9f", "#82b02f", "#38b4e0", "#c0835c"];
// A line is broken where a key has paused for so many times its usual interval.
const GAP = 5;
const dark = matchMedia("(prefers-color-scheme: dark)");
dark.addEventListener("change", () => update());

const COLORS_KEPT = 200;
const colorOf = ({ slot, others }) => (others ? "#8795a0" : (PALETTE[slot] ?? `hsl(${(slot * 137.5) % 360} 62% ${46 + (slot % 3) * 7}%)`));
const hashOf = (text) => [...text].reduce((hash, character) => Math.imul(hash ^ character.codePointAt(0), 16777619) >>> 0, 2166136261);

// A line keeps its colour from visit to visit: the browser remembers the order in which it has first seen a plot's lines.
// A colour that followed from the name alone would often be that of another line. Only hashes of the names are stored.
function withColorSlots(lines, plotName) {
  const item = `colors-${hashOf(plotName)}`;
  const known = (localStorage.getItem(item) ?? "").split(",").filter(Boolean).map(Number);
  const countBefore = known.length;
  const colored = lines.map((line) => {
    if (line.others) return line;
    const hash = hashOf(JSON.stringify(line.label));
    if (!known.includes(hash) && known.length < COLORS_KEPT) known.push(hash);
    return { ...line, slot: known.includes(hash) ? known.indexOf(hash) : COLORS_KEPT + (hash % 1000) };
  });
  if (known.length > countBefore) localStorage.setItem(item, known.join());
  return colored;
}

const plain = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 12 });
const measure = (value) => (value && (Math.abs(value) >= 1e12 || Math.abs(value) < 1e-6) ? (+value.toPrecision(9)).toExponential() : plain.format(value));
const roundedMean = ({ mean, low, high }) => {
  const sharedDigits = Math.max(0, Math.ceil(Math.log10(Math.abs(mean) / (high[1] - low[1]))) || 0); // those that all values have
  return +mean.toPrecision(Math.min(sharedDigits + 3, 12));
};
const byName = new Intl.Collator("en", { numeric: true }).compare;

class Lines {
  constructor(topic) {
    Object.assign(this, { topic, notes: [], lines: [] });
  }

  // The events of feed.py.
  begin = ({ offline, ...origin }) => this.set({ origin, begunAt: Date.now(), dueAt: null, plot: null, lines: [], notes: offline.length ? [`Partitions without a leader are left out: ${offline.join(", ")}.`] : [] });
  note = (text) => this.set({ notes: [...new Set([...this.notes, text])].slice(-5) });
  events = { begin: this.begin, note: this.note, choices: (found) => this.set(found), plot: (plot) => this.take(plot) };

  // A plot cannot take records out. So it is read again after their expiry, which may take a tenth of the time.
  get hasExpired() {
    const isGone = ([partition, first]) => BigInt(first) < startOf(this.origin, partition);
    return !!this.dueAt && Date.now() >= this.dueAt && Object.entries(this.plot.firsts).some(isGone);
  }

  take(plot) {
    if (plot.done) this.dueAt ??= this.begunAt + 10 * (Date.now() - this.begunAt);
    const before = new Map(plot.fresh ? [] : this.lines.map((line) => [line.id, line.buckets]));
    const indexOf = (time) => Math.floor(time / plot.width);
    const lines = plot.lines.map((line) => {
      const buckets = before.get(line.id) ?? new Map();
      for (const bucket of line.buckets) buckets.set(indexOf(bucket[0]), bucket);
      let low, high;
      for (const [index, bucket] of buckets) {
        if (index < indexOf(plot.period[0])) buckets.delete(index);
        else [low, high] = [low?.[1] <= bucket[1] ? low : bucket.slice(0, 2), high?.[1] >= bucket[3] ? high : bucket.slice(2)];
      }
      return { ...line, buckets, low, high };
    });
    const sorted = lines.filter((line) => line.low).sort((a, b) => a.others - b.others || byName(a.label, b.label));
    this.set({ plot, lines: withColorSlots(sorted, `${this.topic} ${this.chosen?.by ?? ""}`) });
  }

  set(changes) {
    Object.assign(this, changes);
    update();
  }
}

// uPlot wants one row of times for all lines. Each bucket has two places in it, for its earlier and its later extreme.
function toColumns({ period, width }, lines) {
  const first = Math.floor(period[0] / width);
  const last = Math.max(Math.floor(period[1] / width), ...lines.map((line) => Math.floor(line.last[0] / width)));
  const places = Array.from({ length: 2 * (last - first + 1) }, (_, place) => (first + place / 2) * width);
  const columns = lines.map(({ buckets }) => {
    const [values, times, alone] = [Array(places.length).fill(undefined), [], []];
    const indexes = [...buckets.keys()].filter((index) => index <= last).sort((a, b) => a - b);
    const steps = indexes.slice(1).map((index, at) => index - indexes[at]);
    const longest = GAP * ([...steps].sort((a, b) => a - b)[steps.length >> 1] ?? 0);
    indexes.forEach((index, at) => {
      const [lowTime, low, highTime, high] = buckets.get(index);
      const place = 2 * (index - first);
      const pair = lowTime <= highTime ? [[lowTime, low], [highTime, high]] : [[highTime, high], [lowTime, low]];
      pair.slice(0, low === high ? 1 : 2).forEach((point, side) => ([times[place + side], values[place + side]] = point));
      if (steps[at] > longest) values.fill(null, place + (low === high ? 1 : 2), place + 2 * steps[at]);
      if (indexes.length <= 40 || !(steps[at] <= longest || steps[at - 1] <= longest)) alone.push(place);
    });
    return { values, times, alone };
  });
  return { places, columns };
}

// uPlot's own ticks end at 1e32, and instruments report an overload as 9.9e37.
function ticks(low, high) {
  const margin = Math.max((high - low) * 0.04, Math.abs(high) * 1e-9, 1e-300);
  const [from, to] = high > low ? [low - margin, high + margin] : [low - (Math.abs(low) / 10 || 1), high + (Math.abs(low) / 10 || 1)];
  const power = 10 ** Math.floor(Math.log10((to - from) / 7));
  const step = [1, 2, 5, 10].map((one) => one * power).find((one) => (to - from) / one <= 8) ?? 10 * power;
  const first = Math.ceil(from / step);
  return { from, to, step, splits: Array.from({ length: Math.floor(to / step) - first + 1 }, (_, at) => (first + at) * step + 0) };
}

function timeLabels(_, splits, _axis, _space, step) {
  const times = splits.map(exactTime);
  if (step >= 864e5) return times.map((time) => time.slice(0, 10));
  const end = step >= 6e4 ? 16 : step >= 1e3 ? 19 : 23;
  return times.map((time, at) => time.slice(11, end) + (times[at - 1]?.startsWith(time.slice(0, 10)) ? "" : `\n${time.slice(0, 10)}`));
}

function Chart({ plot, lines, field, nameOf, onZoom }) {
  const [frame, chart, latest] = [useRef(), useRef(), useRef()];
  const [tip, setTip] = useState();
  const label = labelOf(field);
  const { places, columns } = useMemo(() => toColumns(plot, lines), [plot, lines.length]);
  const scale = ticks(Math.min(...lines.map((line) => line.low[1])), Math.max(...lines.map((line) => line.high[1])));
  latest.current = { plot, lines, places, columns, scale, onZoom };

  // The record that is nearest to the pointer, so that a peak of one pixel can be hit.
  function onCursor(u) {
    const { lines, places, columns } = latest.current;
    let best = { distance: 40 };
    for (let place = u.posToIdx(u.cursor.left - 40); u.cursor.left >= 0 && place <= u.posToIdx(u.cursor.left + 40); place++) {
      columns.forEach(({ values, times }, at) => {
        if (values[place] == null) return;
        const [x, y] = [u.valToPos(places[place], "x"), u.valToPos(values[place], "y")];
        const distance = Math.hypot(x - u.cursor.left, y - u.cursor.top);
        if (distance < best.distance) best = { distance, x: x + u.over.offsetLeft, y: y + u.over.offsetTop, line: lines[at], value: values[place], time: times[place] };
      });
    }
    setTip(best.line && { ...best, flipped: best.x > u.width / 2 });
  }

  function onSelect(u) {
    const [from, to] = [u.select.left, u.select.left + u.select.width].map((x) => Math.max(0, u.posToVal(x, "x")));
    if (u.select.width > 4) latest.current.onZoom(`${Math.floor(from)}-${Math.ceil(to)}`);
    u.setSelect({ width: 0, height: 0 }, false);
  }

  useLayoutEffect(() => {
    const style = getComputedStyle(frame.current);
    const line = { stroke: style.getPropertyValue("--line"), width: 1 };
    const axis = { stroke: style.getPropertyValue("--muted"), font: `12px ${style.fontFamily}`, grid: line, ticks: { ...line, size: 5 } };
    const room = () => ({ width: frame.current.clientWidth, height: frame.current.clientHeight });
    chart.current = new uPlot({
      ...room(), ms: 1, padding: [10, 30, 0, 0], legend: { show: false },
      tzDate: (ms) => (state.utc ? uPlot.tzDate(new Date(ms), "Etc/UTC") : new Date(ms)),
      cursor: { y: false, points: { show: false }, drag: { setScale: false } },
      hooks: { setCursor: [onCursor], setSelect: [onSelect] },
      scales: {
        x: { range: () => [latest.current.places[0], latest.current.places.at(-1)] },
        y: { range: () => [latest.current.scale.from, latest.current.scale.to] },
      },
      axes: [
        { ...axis, space: 95, size: 46, values: timeLabels },
        {
          ...axis, ...(label !== field && { label, labelFont: axis.font, labelSize: 20 }),
          space: 1, incrs: () => [latest.current.scale.step], splits: () => latest.current.scale.splits,
          values: (_, splits) => splits.map(measure), size: (_, values) => 22 + 7 * Math.max(2, ...(values ?? []).map((one) => one.length)),
        },
      ],
      series: [{}, ...lines.map((one, at) => ({
        stroke: colorOf(one), width: 1.5, points: { show: false, size: 5, fill: colorOf(one), filter: () => latest.current.columns[at].alone },
      }))],
    }, [places, ...columns.map((one) => one.values)], frame.current);
    const observer = new ResizeObserver(() => chart.current.setSize(room()));
    observer.observe(frame.current);
    return () => (observer.disconnect(), chart.current.destroy());
  }, [lines.map((line) => line.id).join(), state.utc, dark.matches, label]);
  useLayoutEffect(() => chart.current.setData([places, ...columns.map((one) => one.values)]), [columns]);

  return html`
    <div class="chart" role="img" aria-label="${label} over time. The table below has each line's lowest, mean, highest and last value.">
      <div ref=${frame} />
      ${tip && html`
        <div class="tip ${tip.flipped ? "flipped" : ""}" style=${{ left: tip.x, top: tip.y, color: colorOf(tip.line) }}>
          <p><b>${measure(tip.value)}</b> <bdi>${nameOf(tip.line)}</bdi><br /><small>${exactTime(tip.time)}</small></p>
        </div>`}
    </div>`;
}

function Controls({ query, chosen, choices, range, onChange }) {
  const fixed = /^(\d+)-(\d+)$/.exec(chosen.period);
  const [error, setError] = useState();
  const options = (names) => names.map((one) => html`<option key=${one} value=${one}>${one}</option>`);
  const choice = (name, names, none, others = []) => html`
    <select name=${name} value=${chosen[name] ?? ""} onChange=${(event) => event.target.form.requestSubmit()}>
      ${none && html`<option value="">${none}</option>`}
      ${options([...new Set([...names, chosen[name]])].filter((one) => one && !others.includes(one)))}
      ${others.length > 0 && html`<optgroup label="No number in the newest records">${options(others)}</optgroup>`}
    </select>`;
  function onSubmit(event) {
    event.preventDefault();
    const { from, to, where, period, ...fields } = fieldsOf(event.target);
    try {
      const ends = () => (fixed ? [from, to].map(parseTime) : (range ?? [Date.now() - 36e5, Date.now()]).map((ms, end) => Math.floor(ms) + end));
      onChange({ ...fields, where: zonedFilter(where), period: period === "fixed" ? ends().join("-") : period });
      setError();
    } catch (error) {
      setError(error);
    }
  }
  const period = fixed ? "fixed" : chosen.period;
  const periods = !period || PERIODS.some(([one]) => one === period) ? PERIODS : [[period, `last ${period}`], ...PERIODS];
  return html`
    <form class="body" role="search" onSubmit=${onSubmit}>
      <div class="row">
        <${Field} label="Field">${choice("field", choices.numbers, !chosen.field && "–", choices.others)}<//>
        <${Field} label="A line for each">${choice("by", choices.labels, "key")}<//>
        ${(choices.times.length > 0 || chosen.time) && html`<${Field} label="Time from">${choice("time", choices.times, "timestamp")}<//>`}
        <${Field} label="Period"><${Select} name="period" value=${period} options=${periods} onChange=${(event) => event.target.form.requestSubmit()} /><//>
        ${fixed && ["from", "to"].map((name, at) => html`
          <${Field} key="${name} ${chosen.period} ${state.utc}" label=${at ? "To" : `From (${zone()})`} wide>
            <${Input} name=${name} required defaultValue=${exactTime(fixed[at + 1])} />
          <//>`)}
        <${FilterField} key="${query.where} ${state.utc}" text=${shownFilter(query.where)} />
        <button>Show</button>
      </div>
      <${Problem} error=${error} />
    </form>`;
}

function Status({ plot: { done, live, read, left, counts }, field, time }) {
  const leftOut = [
    [counts.without_number, `without a number in ${field}`], [counts.without_time, `without a time${time ? ` in ${time}` : ""}`],
    [counts.ahead, "ahead of the console's clock"],
  ].filter(([some]) => some).map(([some, why]) => ` · ${number(some)} ${why}`);
  return html`
    <span class="coverage grow">
      ${!done && `Reading, ${Math.floor((100 * read) / (read + left || 1))}%: `}<b>${count(counts.plotted ?? 0, "record")} plotted</b>${leftOut}
      ${done && live && left > 100000 && ` · ${number(left)} behind`}
    </span>`;
}

export function PlotCard({ query }) {
  const [round, setRound] = useState(0);
  const found = useMemo(() => new Lines(query.name), [location.search, round]);
  useErasures(found.origin, () => setRound(round + 1));
  useLayoutEffect(() => void (found.hasExpired && setRound(round + 1)));
  useFeed({ ...query, page: "topic", plot: true }, found.events, found);
  const known = useRef({ numbers: [], times: [], labels: [], others: [] });
  const choices = (known.current = found.choices ?? known.current);
  const { plot, lines, chosen = query } = found;
  // By name, since a zoom, a filter or another field gives the lines new ids.
  const hidden = useMemo(() => new Set(), [query.by ?? ""]);
  const keyOf = (line) => JSON.stringify([line.others, line.label]);
  const error = state.problems.records;
  const to = (changes) => address("/topic", { ...query, ...changes });
  const nameOf = (line) => (line.others ? "all others" : line.label === null ? `no ${chosen.by || "key"}` : line.label || "empty");
  const shown = lines.filter((line) => !hidden.has(keyOf(line)));
  const toggle = (line) => (hidden.delete(keyOf(line)) || hidden.add(keyOf(line)), update());
  const { name, where, key, encoding, contains, partition } = query;
  const recordsAt = (ms) => address("/topic", { name, where, key, encoding, contains, partition, seek: "time", at: String(Math.floor(ms)) });
  const extreme = ([ms, value]) => (chosen.time ? html`<span title=${exactTime(ms)}>${measure(value)}</span>`
    : html`<a href=${recordsAt(ms)} title="The records from ${exactTime(ms)} on">${measure(value)}</a>`);
  const narrowed = [key && `the key ${key}`, contains && `the text ${contains}`, partition && partition !== "all" && `partition ${partition}`].filter(Boolean);
  const empty = () => {
    if (found.chosen && !chosen.field) return "The newest records have no numbers in text, JSON, MessagePack or Protobuf. The plot begins when there are some, or when you choose a field.";
    if (lines.length) return "All lines are hidden.";
    if (!plot?.done) return "Reading…";
    return html`No record of this period has a number in <bdi>${chosen.field}</bdi>${where ? " and matches the filter" : ""}.${" "}
      ${chosen.period !== "all" && html`<a href=${to({ period: "all" })}>Plot all records</a>`}`;
  };
  return html`
    <${Card}>
      <${Controls} query=${query} chosen=${chosen} choices=${choices} range=${plot?.period} onChange=${(fields) => navigate(to(fields))} />
      <div class="toolbar buttons">
        ${plot?.live && isCurrent() && !error && html`<span class="badge dot good">live</span>`}
        ${plot ? html`<${Status} plot=${plot} field=${chosen.field} time=${chosen.time} />` : html`<span class="coverage grow">${error ? "–" : "Reading…"}</span>`}
        <small>Times in ${zone()}<span class="with-mouse">. Drag to zoom in, go back to zoom out</span></small>
      </div>
      <${Problem} error=${error} />
      ${found.notes.map((text) => html`<p class="notice warn">${text}</p>`)}
      ${narrowed.length > 0 && html`<p class="notice">Only records with ${narrowed.join(" and ")}. <a href=${to({ key: "", contains: "", partition: "" })}>Plot the others too</a></p>`}
      ${lines.some((line) => line.others) && html`
        <p class="notice">There are more than ${sum(lines, (line) => !line.others)} lines, so the others share a grey one. A filter such as <code>@key contains "oven"</code> chooses some.</p>`}
      ${shown.length ? html`<${Chart} plot=${plot} lines=${shown} field=${chosen.field} nameOf=${nameOf} onZoom=${(period) => navigate(to({ field: chosen.field, period }))} />`
        : !error && html`<${Empty}>${empty()}<//>`}
      ${lines.length > 0 && html`
        <div class="lines">
          <${Table} rows=${lines} keyOf=${(line) => line.id} columns=${{
            Line: (line) => html`
              <label class="check">
                <input type="checkbox" checked=${!hidden.has(keyOf(line))} onChange=${() => toggle(line)} style=${{ accentColor: colorOf(line) }} />
                <bdi>${nameOf(line)}</bdi>
              </label>`,
            ">Lowest": (line) => extreme(line.low),
            ">Mean": (line) => measure(roundedMean(line)),
            ">Highest": (line) => extreme(line.high),
            ">Last": (line) => html`<b>${measure(line.last[1])}</b>`,
            "Last record": (line) => html`<${Time} ms=${line.last[0]} />`,
          }} />
        </div>`}
    <//>`;
}
