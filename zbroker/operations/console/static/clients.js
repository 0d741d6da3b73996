// Users and their clients, with when each last wrote (see users.py). Those that have been silent longest come first.
import { html, useState } from "./preact.js";
import { count, duration, exactTime, number, sum } from "./format.js";
import { Badge, Card, Empty, Figure, Heading, Input, List, Select, Table, TopicLink } from "./parts.js";
import { address, navigate, state, useFeed } from "./store.js";

const SILENCES = [["10", "10 s"], ["60", "1 min"], ["300", "5 min"], ["3600", "1 hour"], ["86400", "1 day"]];
const RIGHTS_SHOWN = 4;
const DIRECTIONS = { write: "writing", read: "reading" };

function Slowed({ user: { rate, slowed } }) {
  const badge = ({ direction, ago }) => html`
    <${Badge} tone=${ago < 2 ? "dot warn" : ""}>${DIRECTIONS[direction]} ${ago < 2 ? "is slowed" : `was slowed ${duration(ago)} ago`}<//>`;
  return html`<${List}>${[...(rate ? [html`<span class="rate-limit">${rate}</span>`] : []), ...slowed.map(badge)]}<//>`;
}

function Rights({ rights }) {
  const more = rights?.length - RIGHTS_SHOWN;
  const badges = (rights ?? []).slice(0, RIGHTS_SHOWN).map((one) => html`<${Badge} tone="right-of">${one}<//>`);
  return html`<${List}>${more > 0 ? [...badges, html`<small title=${rights.join(", ")}>and ${more} more</small>`] : badges}<//>`;
}

function NotConnected({ user }) {
  if (!user.mqtt) return html`<small>no</small>`;
  return html`<small title="Nodes do not see MQTT clients. Run zbroker mqtt status.">unknown (MQTT)</small>`;
}

export function ClientsPage({ query }) {
  const [found, setFound] = useState();
  const [part, setPart] = useState("");
  useFeed({ page: "clients" }, { clients: setFound });
  if (!found) return html`<${Empty}>Asking the cluster…<//>`;
  const [limit, limitText] = SILENCES.find(([one]) => one === query.silent) ?? SILENCES[2];
  const uptimes = Object.entries(found.uptimes).sort((a, b) => a[1] - b[1]);
  const known = uptimes[0]?.[1] ?? 0;
  // A user that may write and never did is what a device looks like that fell silent before the nodes started.
  const silence = (one) => one.wrote_ago ?? (one.writes ? known : -1);
  const admin = found.users.find(({ name }) => name === "admin"); // the cluster's key is no device's
  const isSilent = (one) => silence(one) >= limit && one !== admin;
  const listed = (rows) => rows
    .filter((one) => [one.name, one.user, one.address, one.topic].join(" ").toLowerCase().includes(part.toLowerCase()))
    .sort((a, b) => isSilent(b) - isSilent(a) || (isSilent(a) ? silence(b) - silence(a) : (silence(b) >= 0) - (silence(a) >= 0)));
  const lastWrite = (one) => {
    if (silence(one) < 0) return html`<small>–</small>`;
    const text = one.wrote_ago == null ? `not in the last ${duration(known)}` : one.wrote_ago < 2 ? "now" : `${duration(one.wrote_ago)} ago`;
    const title = one.wrote_ago == null ? null : exactTime(Date.now() - 1000 * one.wrote_ago).slice(0, 19);
    return html`<span class="wrote" title=${title}>${text} ${isSilent(one) && html`<${Badge} tone="dot bad">silent<//>`}</span>`;
  };
  const topic = (one) => (one.topic && state.cluster ? html`<${TopicLink} name=${one.topic} />` : html`<small>–</small>`);
  // Several devices may share a user, so clients are counted, and those users of which none has written.
  const silent = sum([...found.clients, ...found.users.filter((one) => one.wrote_ago == null)], isSilent);
  const slowed = sum(found.users, (one) => one.slowed.some(({ ago }) => ago < 2));
  return html`
    <${Heading} title="Clients">
      <${Input} type="search" aria-label="Find a client" placeholder="Find" onInput=${(event) => setPart(event.target.value)} />
      <label class="check">Silent after
        <${Select} value=${limit} options=${SILENCES} onChange=${(event) => navigate(address("/clients", { silent: event.target.value }))} />
      </label>
    <//>
    ${found.silent_nodes.length > 0 && html`<p class="notice warn">No answer from ${found.silent_nodes.join(", ")}. Clients and writes there are missing.</p>`}
    ${found.only_own && html`<p class="notice">You see your own clients. An administrator sees all.</p>`}
    <dl class="figures">
      <${Figure} label="Connected" note="clients">${number(sum(found.clients, (one) => one.nodes.length > 0))}<//>
      <${Figure} label="Writing" note="in the last ${limitText}">${number(sum(found.clients, (one) => one.wrote_ago != null && one.wrote_ago < limit))}<//>
      <${Figure} label="Silent" note="for ${limitText} or more"><span class="verdict ${silent ? "bad" : ""}">${number(silent)}</span><//>
      <${Figure} label="Slowed" note=${found.has_keys ? "by their rates, now" : "rates need keys"}><span class="verdict ${slowed ? "warn" : ""}">${number(slowed)}</span><//>
    </dl>
    ${found.has_keys && html`
      <${Card} title="Users">
        <${Table} rows=${listed(found.users)} empty="No user has such a name." columns=${{
          User: (one) => html`<b>${one.name}</b>`,
          "Last wrote": lastWrite,
          To: topic,
          Connected: (one) => (one.connected > 0 ? count(one.connected, "client") : html`<${NotConnected} user=${one} />`),
          Rate: (one) => html`<${Slowed} user=${one} />`,
          Rights: (one) => html`<${Rights} rights=${one.rights} />`,
        }} />
      <//>`}
    <${Card} title="Clients" aside=${uptimes.length > 0 && html`<small>A node forgets writes when it stops. ${uptimes[0][0]} started ${duration(known)} ago.</small>`}>
      <${Table} rows=${listed(found.clients)} keyOf=${(one) => `${one.user} ${one.address} ${one.name}`} empty="There is no such client." columns=${{
        Client: (one) => (one.name ? html`<b><bdi>${one.name}</bdi></b>` : html`<${Badge} tone="box">no name<//>`),
        "Last wrote": lastWrite,
        To: topic,
        ...(found.has_keys && { User: (one) => one.user }),
        Address: (one) => html`<span class="mono">${one.address}</span>`,
        "Connected to": (one) => (one.nodes.length ? one.nodes.join(", ") : html`<${Badge}>gone<//>`),
      }} />
    <//>`;
}
