// The cluster: what is wrong and what to do about it, nodes, voters and settings.
import { html } from "./preact.js";
import { count, duration, number, size, sum } from "./format.js";
import { Badge, Card, Change, Empty, Finding, Form, Heading, Table } from "./parts.js";
import { MovesCard, SharesCard } from "./moves.js";
import { post, state, toast, useFeed, whyOffline } from "./store.js";

export const offline = (topic) => sum(topic.leaders, (leader) => !leader);

// From the metadata first: findings come a moment later, and only to administrators.
export function health({ topics, nodes, controller, findings, can_lose }) {
  const [without, behind] = [sum(topics, offline), sum(topics, (one) => one.under_replicated)];
  const down = nodes.find((one) => !one.alive || one.silent);
  const degraded = (note) => ({ tone: "warn", title: "Degraded", note });
  if (whyOffline()) return { tone: "bad", title: "Unknown", note: "the page is offline" };
  if (!controller) return { tone: "bad", title: "Failing", note: "no controller answers" };
  if (without) return { tone: "bad", title: "Failing", note: `no leader for ${count(without, "partition")}` };
  if (down) return degraded(`${down.name} ${down.alive ? "does not answer" : "is down"}`);
  if (behind) return degraded(`${count(behind, "partition")} under-replicated`);
  if (findings.some((one) => one.unhealthy)) return degraded(count(findings.length, "problem"));
  const note = can_lose > 0 ? `can lose ${count(can_lose, "machine")}` : "all partitions are served";
  return { tone: "good", title: "Healthy", note: findings.length ? count(findings.length, "warning") : note };
}

export function NodeState({ node }) {
  const [, tone, text] = [
    [!node.alive, "bad", "down"], [node.silent, "warn", "no answer"], [node.disk_full, "bad", "disk full"],
    [node.leaving, "warn", "leaving"], [node.drained, "warn", "drained"], [true, "good", "up"],
  ].find(([holds]) => holds);
  return html`<${Badge} tone="dot ${tone}" isKnown=${!whyOffline()}>${text}<//>`;
}

function NodeActions({ node: { name, drained, voter } }) {
  async function drain() {
    const left = await post("drain", { name, undo: drained });
    toast(drained ? `${name} may lead again.` : `${name} is drained${left > 0 ? `, but no other node can lead ${count(left, "partition")}` : ""}.`);
  }
  const vote = async () => toast(`The voters are now ${(await post("change-voters", { name, change: voter ? "remove" : "add" })).join(", ")}.`);
  const [drainLabel, voteLabel] = [drained ? "End drain" : "Drain", voter ? "Remove voter" : "Add voter"];
  return html`
    <span class="buttons">
      <${Change} key=${drainLabel} label=${drainLabel} title="${drainLabel}: ${name}">
        <${Form} submit=${drainLabel} run=${drain}>
          <p>${drained ? `${name} gets its leaderships back.` : `Other nodes take over the partitions that ${name} leads. It keeps its replicas, and clients go on.`}</p>
        <//>
      <//>
      <${Change} key=${voteLabel} label=${voteLabel} title="${voteLabel}: ${name}">
        <${Form} submit=${voteLabel} tone=${voter ? "danger" : "primary"} run=${vote}>
          <p>The voters elect the controller, and the cluster needs a majority of them. Three voters can lose one machine, two cannot.</p>
        <//>
      <//>
    </span>`;
}

export function ClusterPage({ query }) {
  useFeed({ page: "cluster" });
  const { cluster } = state;
  if (!cluster?.measured_at) return html`<${Empty}>Asking the cluster…<//>`;
  const { tone, title, note } = health(cluster);
  const isAdmin = cluster.can_lose != null;
  const isChosen = ({ code, subject }) => query.finding === `${code} ${subject}`;
  const findings = [...cluster.findings].sort((a, b) => isChosen(b) - isChosen(a));
  const role = (node) => (node.name === cluster.controller ? "controller" : node.voter ? "voter" : "no vote");
  return html`
    <${Heading} title="Cluster ${cluster.name}"><small class="mono">${cluster.id}</small><//>
    <${Card} title="Health" aside=${html`<${Badge} tone="dot ${tone}">${title}<//>`}>
      <div class="body">
        ${findings.map((one) => html`<${Finding} finding=${one} isChosen=${isChosen(one)} />`)}
        ${!cluster.findings.length && tone !== "good" && html`<p class="notice ${tone}">${note}</p>`}
        <p hidden=${!!whyOffline()}>${isAdmin
          ? html`The cluster can lose <b>${cluster.can_lose > 0 ? count(cluster.can_lose, "machine") : "no machine"}</b> now: ${cluster.limited_by}.`
          : "Only administrators see the cluster's findings and settings."}</p>
      </div>
    <//>
    <${MovesCard} moves=${cluster.moves} />
    <${Card} title="Nodes">
      <${Table} rows=${cluster.nodes} columns=${{
        Node: (node) => html`<b>${node.name}</b><br /><small>${node.host}:${node.port}${node.rack && `, ${node.rack}`}</small>`,
        State: (node) => html`<${NodeState} node=${node} />`,
        Role: role,
        ">Leads": (node) => number(node.leading),
        ">Clients": (node) => number(node.clients),
        ">Disk": (node) => html`${size(node.size)}<br />${node.disk_free && html`<small>${size(node.disk_free)} free</small>`}`,
        ">Uptime": (node) => html`${duration(node.uptime)}<br /><small>${node.software}</small>`,
        ">": (node) => isAdmin && html`<${NodeActions} node=${node} />`,
      }} />
    <//>
    <${SharesCard} cluster=${cluster} />
    ${isAdmin && html`
      <${Card} title="Settings" aside=${html`<small>To change them, edit the nodes' files and restart the nodes one by one.</small>`}>
        <dl class="settings">${Object.entries(cluster.settings).map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}</dl>
      <//>`}`;
}
