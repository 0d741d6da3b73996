// Each node's share of the replicas, and the partitions that move between nodes.
import { html } from "./preact.js";
import { count, duration, number, size, sum } from "./format.js";
import { Badge, Bar, Card, List, Table } from "./parts.js";
import { address } from "./store.js";

const change = (now, after) => (now === after ? now : `${now} → ${after}`);
const Nodes = ({ names, behind = [] }) => html`
  <${List}>${names.map((name) => (behind.includes(name) ? html`<${Badge} tone="warn">${name} behind<//>` : html`<${Badge}>${name}<//>`))}<//>`;

export function describeMoves({ partitions, bytes_left, seconds_left, leaving }) {
  return [
    leaving.length > 0 && `Removing ${leaving.join(", ")}`,
    partitions > 0 && `${count(partitions, "partition")} moving`,
    bytes_left > 0 && `${size(bytes_left)} to copy`,
    seconds_left != null && `about ${duration(Math.max(1, seconds_left))} left`,
  ].filter(Boolean).join(" · ") || "All partitions have moved";
}

export const MovesCard = ({ moves }) => moves && html`
  <${Card} title="Moves" aside=${moves.partitions > moves.largest.length && html`<small>The ${moves.largest.length} largest partitions are listed.</small>`}>
    <div class="body">
      ${Object.entries(moves.waiting_for).map(([node, reason]) => html`<p class="notice warn">Waiting for ${node}, which ${reason}.</p>`)}
      <p class="progress">${describeMoves(moves)}<${Bar} share=${moves.done} /></p>
    </div>
    ${moves.largest.length > 0 && html`
      <${Table} rows=${moves.largest} keyOf=${(move) => `${move.topic}/${move.partition}`} columns=${{
        Partition: (move) => html`<a class="name" href=${address("/topic", { name: move.topic, tab: "partitions" })}>${move.topic}/${move.partition}</a>`,
        Leaves: (move) => html`<${Nodes} names=${move.leaves} />`,
        "Replicas afterwards": (move) => html`<${Nodes} names=${move.target} behind=${move.behind} />`,
        ">Size": (move) => size(move.size),
      }} />`}
  <//>`;

export function SharesCard({ cluster: { nodes, moves, hint } }) {
  const part = (share, field) => share[field] / Math.max(1, sum(nodes, (node) => node.share[field]));
  const percent = (share, field) => `${Math.round(100 * part(share, field))}%`;
  return nodes.length > 1 && html`
    <${Card} title="Shares" aside=${moves && html`<small>now → after the moves</small>`}>
      ${hint && !moves && html`<div class="body"><p>${hint}.</p></div>`}
      <${Table} rows=${nodes} columns=${{
        Node: (node) => html`<b>${node.name}</b>`,
        ">Replicas": ({ share }) => change(number(share.replicas), number(share.replicas_after)),
        ">Size": ({ share }) => change(size(share.size), size(share.size_after)),
        ">Share of all bytes": ({ share }) => html`
          <span class="beside">${change(percent(share, "size"), percent(share, "size_after"))}<${Bar} share=${part(share, "size")} /></span>`,
      }} />
    <//>`;
}
