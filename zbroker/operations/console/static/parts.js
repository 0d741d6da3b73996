// The parts that pages are made of.
import { html, useLayoutEffect, useRef, useState } from "./preact.js";
import { ago, duration, exactTime, isInternal, upTo } from "./format.js";
import { address, isCurrent, state, toast } from "./store.js";

export const fieldsOf = (form) => Object.fromEntries(new FormData(form));
// Good news needs a current page, so that no page looks healthy during an outage. Bad news stays.
export const Badge = ({ tone = "", isKnown = isCurrent(), children }) =>
  (tone.includes("good") && !isKnown ? html`<span class="badge dot">unknown</span>` : html`<span class="badge ${tone}">${children}</span>`);
export const Empty = ({ children }) => html`<p class="empty">${children}</p>`;
export const Time = ({ ms }) => html`<span class="time"><time>${exactTime(ms)}</time> <small>${ago(ms)}</small></span>`;
// A sentence that begins with a setting, such as retention=1d, keeps its spelling.
export const capitalized = (text) => text.replace(/^[a-z](?=[a-z]* )/, (letter) => letter.toUpperCase());

export const Problem = ({ error, children }) => error && html`
  <p class="notice bad" role="alert">
    ${error.message}${error.outcome_unknown && " — it may have taken effect all the same"}${children}
  </p>`;

export const Finding = ({ finding: { unhealthy, sentence, command }, isChosen, children }) => html`
  <div class="notice ${unhealthy ? "bad" : "warn"}" aria-current=${isChosen ? "true" : null}>
    ${sentence}${children}${command && html`<pre>${command}</pre>`}
  </div>`;

export const Heading = ({ title, above, children }) => html`
  <div class="heading"><div>${above}<h1>${title}</h1></div><div class="buttons">${children}</div></div>`;

export const Card = ({ title, aside, children }) => html`
  <section class="card" aria-label=${title}>${title && html`<header><h2>${title}</h2>${aside}</header>`}${children}</section>`;

export const Figure = ({ label, note, children }) => html`
  <div class="card"><dt>${label}</dt><dd>${children}</dd>${note && html`<dd class="note">${note}</dd>`}</div>`;

// Of a group or a view. See view_lags.py.
export const Lag = ({ of: { lag, counts_erased: isBound, behind_at_most: seconds } }) => (seconds
  ? html`<${Figure} label="Lag" note="a view reports its progress every 20 s">under ${duration(seconds)}<//>`
  : html`<${Figure} label="Lag" note="records, as of the last commit">${upTo(lag, isBound)}<//>`);

// Only for the console's own texts. The cluster's sentences quote keys, SQL and errors, so nothing in them is markup.
const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

export const Field = ({ label, hint, wide, children }) => html`
  <label class="field ${wide ? "wide" : ""}"><span>${label}</span>${children}${hint && html`<small>${withCode(hint)}</small>`}</label>`;

export const Input = (props) => html`<input autocomplete="off" autocapitalize="off" spellcheck=${false} ...${props} />`;

export const FilterField = ({ text }) => html`
  <label class="field widest">
    <span>Filter</span><${Input} name="where" class="mono" defaultValue=${text} placeholder=${'celsius > 90 and sensor = "oven-1"'} />
  </label>`;

// `options` are pairs of a value and its text.
export const Select = ({ options, initial, ...props }) => html`
  <select ...${props}>${options.map(([value, text]) => html`<option key=${value} value=${value} defaultSelected=${value === initial}>${text}</option>`)}</select>`;

export const Check = ({ set, checked, children }) => html`
  <label class="check"><input type="checkbox" checked=${checked} onChange=${(event) => set(event.target.checked)} />${children}</label>`;

export function topicColor(name) {
  if (isInternal({ name })) return "internal";
  return `color${state.cluster.topics.filter((one) => !isInternal(one)).findIndex((one) => one.name === name) % 8}`;
}

export const TopicLink = ({ name }) => html`
  <a class="name" href=${address("/topic", { name })}><i class="swatch ${topicColor(name)}" />${name}</a>`;
export const GroupLink = ({ name }) => html`<a class="name" href=${address("/groups", { name })}><bdi>${name}</bdi></a>`;
export const AppLink = ({ name }) => html`<a class="name" href=${address("/app", { name })}>${name}</a>`;
export const List = ({ children }) => (children.length ? html`<span class="list">${children}</span>` : html`<small>–</small>`);

// `columns` maps titles to functions of a row. A title that begins with > is aligned to the right.
export function Table({ rows, columns, keyOf = (row) => row.name, empty }) {
  const [limit, setLimit] = useState(200);
  if (!rows.length) return html`<${Empty}>${empty}<//>`;
  const cells = Object.entries(columns).map(([title, of]) => [title.replace(">", ""), title[0] === ">" ? "right" : "", of]);
  return html`
    <table class="table">
      <thead><tr>${cells.map(([title, side]) => html`<th class=${side} scope="col">${title}</th>`)}</tr></thead>
      <tbody>${rows.slice(0, limit).map((row) => html`
        <tr key=${keyOf(row)}>${cells.map(([title, side, of]) => html`<td class=${side} data-title=${title}>${of(row)}</td>`)}</tr>`)}
      </tbody>
    </table>
    ${rows.length > limit && html`<button type="button" class="more" onClick=${() => setLimit(limit + 200)}>Show more of ${rows.length}</button>`}`;
}

export function Sparkline({ of }) {
  const [first = 0, second = first, ...rest] = state.rates.get(of) ?? [];
  const values = [first, second, ...rest];
  const top = Math.max(1, ...values) * 1.15;
  const x = (index) => (index * 100) / (values.length - 1);
  const line = values.map((value, index) => `${x(index).toFixed(1)},${(23 - (22 * value) / top).toFixed(1)}`).join(" ");
  return html`
    <svg class="sparkline" viewBox="0 0 100 24" preserveAspectRatio="none" aria-hidden="true">
      <path d="M0,23H100" /><polygon points="0,23 ${line} 100,23" /><polyline points=${line} />
    </svg>`;
}

export const Bar = ({ share }) => html`<span class="bar"><i style=${{ width: `${100 * (share || 0)}%` }} /></span>`;

// The browser keeps the focus inside, closes it on Escape, and gives the focus back.
export function Dialog({ title, onClose, children }) {
  const dialog = useRef();
  useLayoutEffect(() => {
    dialog.current.showModal();
    dialog.current.querySelector("input, select")?.focus();
  }, []);
  return html`
    <dialog ref=${dialog} aria-label=${title} onClose=${onClose}>
      <header><h2>${title}</h2><button class="quiet" aria-label="Close" onClick=${() => dialog.current.close()}>✕</button></header>
      ${children}
    </dialog>`;
}

// A button that opens a dialog which changes something.
export function Change({ label, title = label, tone = "", children }) {
  const [open, setOpen] = useState(false);
  return !state.session.read_only && html`
    <button class=${tone} onClick=${() => setOpen(true)}>${label}</button>
    ${open && html`<${Dialog} title=${title} onClose=${() => setOpen(false)}>${children}<//>`}`;
}

export const Warnings = ({ sentences }) => sentences.length > 0 && html`
  <div class="notice warn users" role="status">${sentences.map((text) => html`<p>${capitalized(text)}.</p>`)}</div>`;

// Calls `run` with the form's fields, once at a time, and shows its error. Then closes its dialog, unless it `stays`.
export function Form({ run, submit, tone = "primary", stays, disabled, onInput, children }) {
  const [{ busy, error }, set] = useState({});
  async function onSubmit(event) {
    event.preventDefault();
    if (busy) return;
    const form = event.target;
    set({ busy: true });
    try {
      await run(fieldsOf(form));
      set({});
      if (!stays) form.closest("dialog")?.close();
    } catch (error) {
      if (form.isConnected) set({ error });
      else toast(`${submit} failed: ${error.message}`);
    }
  }
  return html`
    <form class="form" onSubmit=${onSubmit} onInput=${onInput}>
      ${children}
      <${Problem} error=${error} />
      <footer><button class=${tone} disabled=${disabled} aria-busy=${!!busy}>${submit}${busy && "…"}</button></footer>
    </form>`;
}
