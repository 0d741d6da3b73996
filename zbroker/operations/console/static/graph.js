// The flow as a graph (see flow.py): what feeds a part, what depends on it, and the boxes and lines that are drawn.
import { sum } from "./format.js";

// The worst comes first.
const MARKS = ["missing", "waiting", "stopped", "problem", "behind", "gone", undefined];
// In px. A box has room for its kind beside its mark or figure, and a folded box also for two counts.
const [BOX_HEIGHT, BOX_WIDTH_MIN, FOLDED_WIDTH_MIN, BOX_WIDTH_MAX, CHARACTER_WIDTH] = [48, 134, 196, 230, 7.6];
export const LABEL = { width: 58, height: 18 };

const compare = (a, b) => (a < b ? -1 : a > b ? 1 : 0);
export const worstFirst = (parts) => [...parts].sort((a, b) => MARKS.indexOf(a.mark) - MARKS.indexOf(b.mark));

function groupBy(list, keyOf) {
  const groups = new Map();
  for (const one of list) {
    const key = keyOf(one);
    if (groups.has(key)) groups.get(key).push(one);
    else groups.set(key, [one]);
  }
  return groups;
}

// "meter-001" and "meter-017" give "meter-*".
function sharedName(parts) {
  let start = parts[0].name;
  for (const { name } of parts) while (!name.startsWith(start)) start = start.slice(0, -1);
  if (parts.every(({ name }) => name === start)) return start;
  start = start.replace(/[\d\ud800-\udbff]+$/, "");
  return start ? `${start}*` : `various ${parts[0].kind}s`;
}

// A sum is unknown as soon as one of its figures is.
const total = (list, field) => (list.every((one) => one[field] != null) ? sum(list, (one) => one[field]) : undefined);

export class Graph {
  constructor({ parts, arrows, boxes }) {
    this.parts = new Map(parts.map((part) => [part.id, part]));
    this.into = groupBy(arrows, (arrow) => arrow.target);
    this.outOf = groupBy(arrows, (arrow) => arrow.source);
    const folded = new Map(boxes.flatMap((ids) => ids.map((id) => [id, `box:${ids[0]}`])));
    this.boxOf = (id) => folded.get(id) ?? id;
    // Sorted, because the layout depends on the order.
    this.boxes = new Map([...groupBy(parts, (part) => this.boxOf(part.id))].sort(([a], [b]) => compare(a, b)).map(([id, members]) => [id, {
      id, members, kind: members[0].kind, name: sharedName(members), rate: total(members, "rate"), waiting: total(members, "waiting"),
    }]));
    const bundles = groupBy(arrows, (arrow) => JSON.stringify([this.boxOf(arrow.source), this.boxOf(arrow.target)]));
    this.lines = [...bundles].sort(([a], [b]) => compare(a, b)).map(([id, members]) => {
      const [source, target] = JSON.parse(id);
      return { id, members, source, target, rate: total(members, "rate"), lag: total(members, "lag") };
    });
    // Figures and marks are no part of this, so they move nothing.
    this.shape = JSON.stringify([[...this.boxes.values()].map(({ id, name }) => [id, name]), this.lines.map(({ id }) => id)]);
  }

  // The parts that an id stands for: a box's members, one part, or none.
  membersOf(id) {
    return this.boxes.get(id)?.members ?? (this.parts.has(id) ? [this.parts.get(id)] : []);
  }

  // All that feeds some parts, or all that depends on them, the nearest first. Each has the arrow by which it was found.
  // The way through an app stays within a pipeline.
  trace(starts, direction) {
    const [arrowsAt, end] = direction === "up" ? [this.into, "source"] : [this.outOf, "target"];
    const reached = new Map(starts.map((part) => [part.id, { ...part, steps: 0 }]));
    const arrows = new Map(starts.flatMap(({ id }) => arrowsAt.get(id) ?? []).map((arrow) => [arrow, 1]));
    const passed = new Set(); // the parts whose arrows have all been followed
    for (const [arrow, steps] of arrows) { // a Map's iterator also visits what is added meanwhile
      const part = this.parts.get(arrow[end]);
      if (!reached.has(part.id)) reached.set(part.id, { ...part, steps, arrow });
      if (passed.has(part.id)) continue;
      const pipelines = part.kind === "app" && arrow.pipelines;
      if (!pipelines) passed.add(part.id);
      for (const next of arrowsAt.get(part.id) ?? []) {
        const isOnTheWay = !pipelines || !next.pipelines || next.pipelines.some((one) => pipelines.includes(one));
        if (isOnTheWay && !arrows.has(next)) arrows.set(next, steps + 1);
      }
    }
    return { parts: [...reached.values()].filter(({ steps }) => steps > 0), arrows };
  }
}

// A line leaves and enters its boxes at their sides. A line that closes a cycle runs from right to left, a little lower.
function pathOf(source, target, points) {
  const [side, drop] = source.x < target.x ? [1, 0] : [-1, BOX_HEIGHT / 4];
  const first = { x: source.x + (side * source.width) / 2, y: source.y + drop };
  const last = { x: target.x - side * (target.width / 2 + 1), y: target.y + drop };
  const way = [first, ...points.slice(1, -1), { x: last.x - 6 * side, y: last.y }];
  const curves = way.slice(1).map(({ x, y }, index) => {
    const middle = (way[index].x + x) / 2;
    return `C${middle},${way[index].y} ${middle},${y} ${x},${y}`;
  });
  return `M${first.x},${first.y}${curves.join("")}H${last.x}`;
}

// Returns the size of the picture, and the place of each box and line by its id. Places are centres, in px.
export function layOut(dagre, { boxes, lines }) {
  const graph = new dagre.Graph().setGraph({ rankdir: "LR", ranksep: 22, nodesep: 14, edgesep: 10, marginx: 8, marginy: 8 });
  // dagre keeps ids in plain objects, and makes up ids of its own. So it gets numbers, and no user's text.
  const numbers = new Map([...boxes.keys()].map((id, number) => [id, `b${number}`]));
  for (const { id, name, members } of boxes.values()) {
    const least = members.length > 1 ? FOLDED_WIDTH_MIN : BOX_WIDTH_MIN;
    const width = Math.min(BOX_WIDTH_MAX, Math.max(least, Math.ceil(CHARACTER_WIDTH * name.length) + 28));
    graph.setNode(numbers.get(id), { width, height: BOX_HEIGHT });
  }
  for (const { source, target } of lines) graph.setEdge(numbers.get(source), numbers.get(target), { ...LABEL, labelpos: "c" });
  dagre.layout(graph);
  const places = new Map([...numbers].map(([id, number]) => [id, graph.node(number)]));
  for (const { id, source, target } of lines) {
    const { x, y, points } = graph.edge(numbers.get(source), numbers.get(target));
    places.set(id, { x, y, path: pathOf(places.get(source), places.get(target), points) });
  }
  return { width: graph.graph().width, height: graph.graph().height, places };
}
