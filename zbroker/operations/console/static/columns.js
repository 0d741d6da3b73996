// The fields of records as columns (see `Cell` in forms.py).
import { html } from "./preact.js";
import { exactTime } from "./format.js";

export const COLUMNS_MAX = 30;
const [TIME_CHARACTERS, CHARACTERS_MAX] = [23, 40];

// The columns for some rows. Those of `before` keep their places and never shrink, so that a live tail stands still.
export function columnsOf(rows, before) {
  if (2 * rows.filter((row) => row.cells.length).length < rows.filter((row) => row.value).length) return [];
  const found = new Map(before.map((one) => [one.name, one]));
  const used = new Set();
  for (const [name, kind, text, time] of rows.flatMap((row) => row.cells)) {
    const column = found.get(name) ?? { name, width: 0, numeric: false };
    const width = Math.max(column.width, Math.min(CHARACTERS_MAX, Math.max(Math.min(name.length, 24), time == null ? text.length : TIME_CHARACTERS)));
    const numeric = column.numeric || (kind === "number" && time == null);
    found.set(name, width === column.width && numeric === column.numeric ? column : { name, width, numeric });
    used.add(name);
  }
  const columns = [...found.values()].filter((one) => used.has(one.name)).slice(0, COLUMNS_MAX);
  return columns.length === before.length && columns.every((one, at) => one === before[at]) ? before : columns;
}

export function Cells({ row, columns }) {
  const cells = new Map(row.cells.map(([name, ...cell]) => [name, cell]));
  return columns.map(({ name, numeric }) => {
    const [kind, text, time] = cells.get(name) ?? [];
    return html`
      <span role="cell" class="cell ${kind ?? "missing"} ${numeric ? "right" : ""}" data-title=${name} title=${text}>
        ${time != null ? html`<time>${exactTime(time)}</time>` : html`<bdi>${text === "" ? '""' : text}</bdi>`}
      </span>`;
  });
}
