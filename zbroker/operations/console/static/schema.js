// A topic's schema, and the titles and units of its fields (see `schema_fields` in schemas/fields.py).
import { html } from "./preact.js";
import { Card } from "./parts.js";
import { state, useFeed } from "./store.js";

const MODES = { refuse: "are refused", warn: "are stored, and raise a finding" };

// What to call a field of the page's topic, such as "Temperature (°C)".
export function labelOf(name) {
  const { title, unit } = state.cluster?.fields?.find((one) => one.name === name) ?? {};
  return unit ? `${title || name} (${unit})` : title || name;
}

function summaryOf({ encoding, mode, message }) {
  if (encoding === "protobuf") return `Values are the Protobuf message ${message}. Nodes store any value. Readers see these fields:`;
  return `Values are ${encoding === "json" ? "JSON" : "MessagePack"}. Those that do not fit ${MODES[mode]}.`;
}

export function SchemaCard({ name, schema }) {
  useFeed({ page: "topic", name });
  if (!schema) return null;
  return html`
    <${Card} title="Schema">
      <div class="body">
        <p>${summaryOf(schema)}</p>
        <pre tabindex="0">${state.cluster.schema_text}</pre>
      </div>
    <//>`;
}
