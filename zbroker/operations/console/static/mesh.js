// The mesh: nodes with the partitions that they lead, the traffic between them, and the time line.
import { html, useLayoutEffect, useRef, useState } from "./preact.js";
import { count, isInternal, number, rate, size, sum } from "./format.js";
import { Badge, Card, Check, Empty, Figure, Sparkline, Time, TopicLink, topicColor } from "./parts.js";
import { state, useFeed, whyOffline } from "./store.js";
import { SetAside } from "./apps.js";
import { NodeState, health } from "./cluster.js";
import { describeMoves } from "./moves.js";

// In px. `HEAD` and `FOOT` are the room above and below a node's partitions.
const [NODE_WIDTH, PADDING, HEAD, FOOT, CHIP, ARCS] = [256, 14, 88, 34, 19, 34];
const CHIP_ROWS_MAX = 5;
const TONES = {
  node_down: "bad", leaders_missing: "bad", topic_unclean: "bad", node_stopped: "warn", replicas_behind: "warn",
  node_drained: "warn", node_leaving: "warn", node_slow: "warn", node_sound: "good", node_up: "good", replicas_in_sync: "good",
};
// Where up to six nodes stand: a share of the free width, and a row.
const PLACES = [
  [[0.5, 0]],
  [[0, 0], [1, 0]],
  [[0.5, 0], [0, 1], [1, 1]],
  [[0, 0], [1, 0], [0, 1], [1, 1]],
  [[0.5, 0], [0, 0.9], [1, 0.9], [0.08, 1.9], [0.92, 1.9]],
  [[0.5, 0], [0, 0.9], [1, 0.9], [0, 1.9], [1, 1.9], [0.5, 2.8]],
];

const isUp = (node) => node.alive && !node.silent;

function layOut(nodes, width, chips) {
  const stacked = width < 2 * NODE_WIDTH + 90;
  const left = stacked && nodes > 1 ? ARCS : 0;
  const w = stacked ? width - left : NODE_WIDTH;
  const across = Math.max(1, Math.floor((w - 2 * PADDING + 3) / CHIP));
  const rows = Math.min(CHIP_ROWS_MAX, Math.max(1, Math.ceil(chips / across)));
  const h = HEAD + rows * CHIP + FOOT;
  const used = Math.min(width, 800);
  const places = Array.from({ length: nodes }, (_, index) => {
    const [share, row] = PLACES[nodes - 1]?.[index] ?? [index % 2, Math.floor(index / 2)];
    return stacked ? { x: left, y: index * (h + 14) } : { x: (width - used) / 2 + share * (used - w), y: row * (h + 80) };
  });
  return { stacked, w, h, across, room: across * rows, places, height: Math.max(0, ...places.map(({ y }) => y)) + h };
}

// Two lanes between two nodes. Dots run from a leader to its follower while it has records to copy.
function Link({ from, to, layout: { stacked, w, h }, labelled }) {
  const flow = (a, b) => state.cluster.links.find((link) => link[0] === a.name && link[1] === b.name)?.[2] ?? 0;
  const [x1, y1, x2, y2] = [from.x + w / 2, from.y + h / 2, to.x + w / 2, to.y + h / 2];
  const length = Math.hypot(x2 - x1, y2 - y1);
  const path = (shift) => {
    const far = length > 1.5 * h;
    const [bend, inset] = [(far ? -6 : 14) + shift, (far ? -16 : 16) + shift];
    if (stacked) return `M${ARCS},${y1 + inset}C${bend},${y1 + inset} ${bend},${y2 - inset} ${ARCS},${y2 - inset}`;
    return `M${x1 + (shift * (y2 - y1)) / length},${y1 - (shift * (x2 - x1)) / length}l${x2 - x1},${y2 - y1}`;
  };
  if (!isUp(from) || !isUp(to)) return html`<path class="broken" d=${path(0)} />`;
  const lanes = stacked ? [flow(from, to) + flow(to, from)] : [flow(from, to), flow(to, from)];
  const gap = stacked ? 0 : 4;
  return html`
    <g>
      ${lanes.map((value, back) => html`
        <path d=${path(back ? gap : -gap)} />${value > 0 && html`<path class="flow ${back ? "back" : ""}" d=${path(back ? gap : -gap)} />`}`)}
      ${labelled && !stacked && lanes[0] + lanes[1] > 0 && html`
        <g transform="translate(${(x1 + x2) / 2} ${(y1 + y2) / 2})">
          <rect x="-37" y="-11" width="74" height="22" rx="11" /><text y="4">${rate(lanes[0] + lanes[1])}</text>
        </g>`}
    </g>`;
}

const Node = ({ node, layout }) => html`
  <article class="node ${isUp(node) ? "" : "down"}" aria-label=${node.name}
    style=${{ left: node.x, top: node.y, width: layout.w, height: layout.h }}>
    <header>
      <h3 title="${node.host}:${node.port}">${node.name}</h3>
      ${node.alive && node.name === state.cluster.controller && html`<${Badge}>controller<//>`}
      <${NodeState} node=${node} />
    </header>
    <div class="rate"><b>${rate(isUp(node) ? node.rate : null)}</b><${Sparkline} of="nodes ${node.name}" /></div>
    <footer>
      <span>leads ${number(node.leading)}</span>
      ${node.size && html`<span>${size(node.stored)} · ${size(node.disk_free)} free</span>`}
    </footer>
  </article>`;

function Mesh({ cluster }) {
  const frame = useRef();
  const [width, setWidth] = useState(0);
  useLayoutEffect(() => {
    const observer = new ResizeObserver(([entry]) => setWidth(entry.contentRect.width));
    observer.observe(frame.current);
    return () => observer.disconnect();
  }, []);
  // There is room for one node's failure, so that only the partitions move then.
  const share = sum(cluster.topics, (one) => one.leaders.length) / Math.max(1, cluster.nodes.length - 1);
  const layout = layOut(cluster.nodes.length, width, Math.max(share, ...cluster.nodes.map((one) => one.leading)));
  const nodes = cluster.nodes.map((node, index) => ({ ...node, ...layout.places[index], taken: 0 }));
  const chips = [...cluster.topics].sort((a, b) => isInternal(a) - isInternal(b)).flatMap((topic) =>
    topic.leaders.flatMap((leader, partition) => {
      const node = nodes.find((one) => one.name === leader);
      if (!node || node.taken >= layout.room) return [];
      const place = node.taken++;
      const [x, y] = [node.x + PADDING + (place % layout.across) * CHIP, node.y + HEAD + Math.floor(place / layout.across) * CHIP];
      const name = `${topic.name}/${partition}`;
      return html`<i key=${name} title=${name} class="chip ${topicColor(topic.name)}" style=${{ transform: `translate(${x}px, ${y}px)` }} />`;
    }));
  return html`
    <div class="canvas">
      <div class="mesh" ref=${frame} style=${{ height: width && layout.height }}>
        ${width > 0 && html`
          <svg class="links" aria-hidden="true">
            ${nodes.map((from, index) => nodes.slice(index + 1).map((to) => html`<${Link} ...${{ from, to, layout }} labelled=${nodes.length < 4} />`))}
          </svg>
          ${nodes.map((node) => html`<${Node} key=${node.name} node=${node} layout=${layout} />`)}
          <div key=${width} aria-hidden="true">${chips}</div>`}
      </div>
    </div>`;
}

function TimeLine() {
  const [limit, setLimit] = useState(8);
  const [onlyNodes, setOnlyNodes] = useState(false);
  const events = (state.history ?? []).filter((event) => !onlyNodes || event.kind.startsWith("node_"));
  return html`
    <${Card} title="Time line" aside=${html`<${Check} checked=${onlyNodes} set=${setOnlyNodes}>Only nodes<//>`}>
      <ol class="events" aria-live="polite" aria-relevant="additions">
        ${events.slice(0, limit).map((event) => html`
          <li key=${event.offset} class=${TONES[event.kind]}><span>${event.sentence}</span><${Time} ms=${event.time} /></li>`)}
      </ol>
      ${events.length > limit && html`<button class="more" onClick=${() => setLimit(limit + 100)}>Earlier events</button>`}
    <//>`;
}

export function MeshPage() {
  useFeed({ page: "mesh" });
  const { cluster } = state;
  if (!cluster) return html`<${Empty}>Asking the cluster…<//>`;
  const topics = cluster.topics.filter((one) => !isInternal(one));
  const stored = size(sum(topics, (one) => one.size));
  const { tone, title, note } = health(cluster);
  return html`
    <h1 class="unseen">Mesh</h1>
    <dl class="figures">
      <${Figure} label="Health" note=${note}><a href="/cluster" class="verdict ${tone}">${title}</a><//>
      <${Figure} label="Nodes up" note=${whyOffline() ? "when last heard" : cluster.controller ? `controller: ${cluster.controller}` : "no controller"}>
        ${sum(cluster.nodes, isUp)} of ${cluster.nodes.length}
      <//>
      <${Figure} label="Records in" note=${html`<${Sparkline} of="all" />`}>${rate(sum(cluster.nodes, (one) => one.rate))}<//>
      <${Figure} label="Stored" note="${count(topics.length, "topic")}, ${count(sum(topics, (one) => one.leaders.length), "partition")}">
        ${topics.every((one) => one.size) ? stored : topics.some((one) => one.size) ? `≥ ${stored}` : "–"}
      <//>
    </dl>
    ${cluster.moves && html`<p class="notice"><a href="/cluster">${describeMoves(cluster.moves)}</a></p>`}
    ${state.apps?.map((app) => html`<${SetAside} key=${app.name} app=${app} named />`)}
    <div class="split">
      <${Card} title="Mesh" aside=${html`<small>A square is a partition, on its leader.${cluster.nodes.length > 1 && " Lines show replication."}</small>`}>
        <${Mesh} cluster=${cluster} />
        <p class="legend">
          ${topics.slice(0, 16).map((one) => html`<${TopicLink} key=${one.name} name=${one.name} />`)}
          ${topics.length > 16 && html`<a href="/topics">and ${topics.length - 16} more</a>`}
          ${!topics.length && html`<a href="/topics">There are no topics yet.</a>`}
          ${topics.length < cluster.topics.length && html`<small><i class="swatch internal" />internal</small>`}
        </p>
      <//>
      <${TimeLine} />
    </div>`;
}
