// One record: all its forms, and the form that produces one.
import { html, useEffect, useState } from "./preact.js";
import { number, size, zone } from "./format.js";
import { lossesOf } from "./following.js";
import { Badge, Dialog, Field, Form, Input, Problem, Select, Table, Time } from "./parts.js";
import { download, get, post, toast } from "./store.js";

export const ENCODINGS = [["text", "text"], ["hex", "hex"], ["msgpack", "MessagePack"]];
export const partitionOptions = (length) => Array.from({ length }, (_, one) => [String(one), String(one)]);

export function Bytes({ shown, missing = "null", limit = Infinity }) {
  if (!shown) return html`<${Badge} tone="box warn">${missing}<//>`;
  if (shown.size === "0") return html`<${Badge} tone="box">empty<//>`;
  return html`
    ${shown.form !== "text" && html`<${Badge}>${shown.form}<//>${" "}`}
    <bdi class="mono">${shown.text.slice(0, limit)}${(shown.cut || shown.text.length > limit) && "…"}</bdi>`;
}

function Forms({ title, forms, missing, place, whole, showAll }) {
  const [chosen, choose] = useState(0);
  const shown = forms?.[chosen];
  if (!shown || shown.size === "0") {
    return html`<section aria-label=${title} class="buttons"><h3>${title}</h3><${Bytes} shown=${shown} missing=${missing} /></section>`;
  }
  return html`
    <section aria-label=${title}>
      <div class="buttons">
        <h3>${title}</h3><small class="grow">${size(shown.size)}</small>
        ${forms.map(({ form }, index) => html`<button class="quiet" aria-pressed=${index === chosen} onClick=${() => choose(index)}>${form}</button>`)}
        <a class="button quiet" download="" href=${download("record", { ...place, download: title.toLowerCase() })}>Download</a>
      </div>
      <pre tabindex="0" class=${shown.form}>${shown.text}${shown.cut && "…"}</pre>
      ${shown.cut && (whole ? html`<small>The rest is too much for a page. The download has all of it.</small>` : html`<button onClick=${showAll}>Show all</button>`)}
    </section>`;
}

export function RecordDialog({ name, queue = "", row: { partition, offset, timestamp, headers }, onClose }) {
  const [{ record, error }, set] = useState({});
  const [whole, setWhole] = useState(false);
  const place = { name, partition, offset, ...(queue && { queue }) };
  useEffect(() => {
    let isCurrent = true; // an answer from before an erasure may come last
    get("record", { ...place, whole }).then((record) => ({ record }), (error) => ({ error })).then((found) => isCurrent && set(found));
    return () => (isCurrent = false);
  }, [whole, lossesOf(name)]);
  const shared = { place, whole, showAll: () => setWhole(true) };
  return html`
    <${Dialog} title="Partition ${partition}, offset ${number(offset)}" onClose=${onClose}>
      <div class="form">
        ${timestamp != null && html`<p><${Time} ms=${timestamp} /> <small>· ${zone()} · ${timestamp} ms</small></p>`}
        <${Problem} error=${error} />
        ${record && html`
          <${Forms} title="Key" forms=${record.key} ...${shared} />
          <${Forms} title="Value" forms=${record.value} missing="null: tombstone" ...${shared} />
          ${headers > 0 && html`
            <div class="card"><${Table} rows=${record.headers} columns=${{ Header: ([one]) => one, Value: ([, one]) => html`<${Bytes} shown=${one} />` }} /></div>`}
          ${headers > record.headers.length && html`<small>These are the first of ${number(headers)} headers. An export has all.</small>`}`}
      </div>
    <//>`;
}

// A text and its encoding. Null and empty are choices, because an empty field could mean either.
function BytesField({ label, name, nullText = "null", placeholder, lines, required }) {
  const [encoding, setEncoding] = useState("text");
  const hints = { hex: "00 ff", msgpack: "JSON, which is sent as MessagePack", null: nullText, empty: "empty" };
  const props = { name, required, disabled: encoding === "null" || encoding === "empty", placeholder: hints[encoding] ?? placeholder, class: "mono" };
  return html`
    <${Field} label=${label} wide>${lines ? html`<textarea rows=${lines} spellcheck=${false} ...${props} />` : html`<${Input} ...${props} />`}<//>
    <${Field} label="as">
      <${Select} name="${name} as" aria-label="${label} as" options=${[...ENCODINGS, ["empty", "empty"], ["null", nullText]]}
        onChange=${(event) => setEncoding(event.target.value)} />
    <//>`;
}

export function Produce({ name, partitions }) {
  const [headers, setHeaders] = useState([]);
  async function run(fields) {
    const bytes = (field) => [fields[`${field} as`].replace("empty", "text"), fields[field] ?? ""];
    const sent = await post("produce", {
      name, partition: fields.partition, key: fields.key === "" ? ["null", ""] : bytes("key"), value: bytes("value"),
      headers: headers.map((id) => [fields[`name ${id}`], ...bytes(`header ${id}`)]),
    });
    toast(`The record is in partition ${sent.partition}, at offset ${number(sent.offset)}.`);
  }
  useEffect(() => document.getElementsByName(`name ${headers.at(-1)}`)[0]?.focus(), [headers.length]);
  return html`
    <${Form} submit="Send" run=${run}>
      <div class="row"><${BytesField} label="Key" name="key" placeholder="no key" /></div>
      <div class="row top-aligned"><${BytesField} label="Value" name="value" nullText="null: tombstone" required lines="5" /></div>
      ${headers.map((id) => html`
        <div class="row" key=${id}>
          <${Field} label="Header name" wide><${Input} name="name ${id}" class="mono" required /><//>
          <${BytesField} label="Header value" name="header ${id}" placeholder="empty" />
          <button type="button" class="quiet" aria-label="Remove header" onClick=${() => setHeaders(headers.filter((one) => one !== id))}>✕</button>
        </div>`)}
      <div class="row">
        <span class="grow"><button type="button" onClick=${() => setHeaders([...headers, (headers.at(-1) ?? 0) + 1])}>Add header</button></span>
        <${Field} label="Partition"><${Select} name="partition" options=${[["", "auto"], ...partitionOptions(partitions)]} /><//>
      </div>
    <//>`;
}
