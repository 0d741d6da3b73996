// How records flow: the parts that need a look, the picture, and below it the chosen part with all that feeds it and all that depends on it.
import { html, useEffect, useLayoutEffect, useMemo, useRef, useState } from "./preact.js";
import { count, duration, number, rate, sum } from "./format.js";
import { Badge, Card, Empty, Finding, Heading, Input, Problem, Table } from "./parts.js";
import { address, navigate, useFeed } from "./store.js";
import { Graph, LABEL, layOut, worstFirst } from "./graph.js";

// Each mark has a word and a sign besides its colour.
const MARKS = { stopped: ["bad", "■"], missing: ["bad", "✕"], waiting: ["bad", "◆"], problem: ["warn", "◆"], behind: ["warn", "▲"], gone: ["", "○"] };
const PAGES = { topic: "/topic", app: "/app", view: "/view", group: "/groups", queue: "/queues" };
// A picture that would have to shrink further scrolls, so that its text can still be read.
const [SCALE_MIN, SCROLLING_SCALE] = [0.64, 0.75];

const compact = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 2 });
const brief = (value) => (value < 1000 ? String(+value.toFixed(value < 10 ? 1 : 0)) : compact.format(value));
const figureOf = (line) => (line.lag != null ? `lag ${brief(Number(line.lag))}` : line.rate != null ? `${brief(line.rate)}/s` : "–");
export const flowAddress = (id) => address("/flow", { part: id });

const Mark = ({ mark, children }) => mark && html`
  <${Badge} tone="mark ${MARKS[mark][0]}"><span aria-hidden="true">${MARKS[mark][1]} </span>${children}${mark}<//>`;

export const PartLink = ({ part }) => html`
  <span><a class="name" href=${flowAddress(part.id)}><bdi>${part.name}</bdi></a> <small>${part.kind}</small></span>`;

function Box({ box: { id, kind, name, members, ...figures }, place: { x, y, width, height }, isChosen, isFaded }) {
  const { mark } = worstFirst(members)[0];
  const isFolded = members.length > 1;
  const figure = kind === "topic" ? rate(figures.rate) : kind === "queue" ? `${brief(figures.waiting)} waiting` : "";
  const classes = ["part", kind, isFolded && "folded", mark && `marked ${MARKS[mark][0] || "gone"}`, isFaded && "faded"];
  return html`
    <a class=${classes.filter(Boolean).join(" ")} href=${flowAddress(isChosen ? "" : id)} aria-current=${isChosen ? "true" : null}
      title=${isFolded ? name : `${name} ${members[0].detail ?? ""}`} style=${{ left: x - width / 2, top: y - height / 2, width, height }}>
      <b><bdi>${name}</bdi></b>
      <span>
        <small>${isFolded ? count(members.length, kind) : kind}</small>${" "}
        ${mark ? html`<${Mark} mark=${mark}>${isFolded && `${sum(members, (one) => one.mark === mark)} `}<//>` : html`<small>${figure}</small>`}
      </span>
    </a>`;
}

const Line = ({ line, place: { x, y, path }, look }) => html`
  <g class="${look} ${line.rate === 0 ? "idle" : ""}">
    <path d=${path} marker-end="url(#${look === "traced" ? "traced-head" : "head"})" />
    <rect x=${x - LABEL.width / 2} y=${y - LABEL.height / 2} ...${LABEL} rx="9" /><text x=${x} y=${y + 4}>${figureOf(line)}</text>
  </g>`;

function Picture({ dagre, graph, chosen, traces }) {
  const frame = useRef();
  const [[room, tallest], setRoom] = useState([0, 0]);
  const { width, height, places } = useMemo(() => layOut(dagre, graph), [graph.shape]);
  useLayoutEffect(() => {
    const measure = () => {
      const { maxHeight, paddingLeft, paddingTop } = getComputedStyle(frame.current);
      setRoom([frame.current.clientWidth - 2 * parseFloat(paddingLeft), parseFloat(maxHeight) - 2 * parseFloat(paddingTop)]);
    };
    const observer = new ResizeObserver(measure);
    observer.observe(frame.current);
    addEventListener("resize", measure);
    return () => {
      observer.disconnect();
      removeEventListener("resize", measure);
    };
  }, []);
  useEffect(() => {
    frame.current.querySelector("[aria-current]")?.scrollIntoView({ block: "nearest", inline: "nearest" });
  }, [chosen, room > 0]);
  const fitting = Math.min(1, room / width, tallest / height);
  const scale = fitting >= SCALE_MIN ? fitting : Math.min(1, Math.max(SCROLLING_SCALE, room / width));
  const lit = traces && new Set([chosen, ...traces.flatMap(({ parts }) => parts.map(({ id }) => graph.boxOf(id)))]);
  const lookOf = (line) => (!traces ? "" : line.members.some((one) => traces.some(({ arrows }) => arrows.has(one))) ? "traced" : "faded");
  // The Tab key follows the records.
  const boxes = [...graph.boxes.values()].map((box) => [box, places.get(box.id)]).sort(([, a], [, b]) => a.x - b.x || a.y - b.y);
  return html`
    <div class="canvas picture" ref=${frame}>
      ${room > 0 && html`
        <div style=${{ width: Math.floor(width * scale), height: Math.floor(height * scale) }}>
          <div style=${{ width, height, transform: `scale(${scale})` }}>
            <svg width=${width} height=${height} aria-hidden="true">
              ${["head", "traced-head"].map((id) => html`
                <marker id=${id} markerUnits="userSpaceOnUse" markerWidth="8" markerHeight="8" refX="7" refY="4" orient="auto"><polygon points="0,0 8,4 0,8" /></marker>`)}
              ${graph.lines.map((line) => html`<${Line} key=${line.id} line=${line} place=${places.get(line.id)} look=${lookOf(line)} />`)}
            </svg>
            ${boxes.map(([box, place]) => html`
              <${Box} key=${box.id} box=${box} place=${place} isChosen=${box.id === chosen} isFaded=${lit && !lit.has(box.id)} />`)}
          </div>
        </div>`}
    </div>`;
}

const findingAddress = ({ code, subject }) => address("/cluster", { finding: `${code} ${subject}` });

const whyOf = ({ why, delay }) => [why, delay].filter(Boolean).join(" ");
const repeatsWhy = (finding, part) => part.mark === "waiting" && finding.code === "service_waiting";

const State = ({ part }) => html`
  <${Mark} mark=${part.mark} />${" "}
  ${whyOf(part) && `${whyOf(part)} `}
  ${part.findings?.map((one) => html`
    <a href=${findingAddress(one)}><code>${one.code}</code></a>${!repeatsWhy(one, part) && `: ${one.sentence}`}${" "}`)}`;

const Trouble = ({ part }) => html`
  ${whyOf(part) && html`<p class="notice ${MARKS[part.mark][0]}"><${Mark} mark=${part.mark} /> ${whyOf(part)}</p>`}
  ${part.findings?.map((one) => html`<${Finding} finding=${one}>${" "}<a href=${findingAddress(one)}>See all findings</a><//>`)}`;

// For the page of an app or a view: what is wrong with it, as the flow shows it.
export function TroubleOf({ flow, name }) {
  const part = flow?.parts.find(({ id }) => id === `group:${name}`);
  return part ? html`<${Trouble} part=${part} />` : null;
}

// The figure of the arrow by which a part was found.
function Traffic({ arrow }) {
  if (arrow.lag != null) return `lag ${number(arrow.lag)}`;
  return !arrow.rate && arrow.wrote_ago != null ? `wrote ${duration(arrow.wrote_ago)} ago` : rate(arrow.rate);
}

const Parts = ({ title, parts, empty, side }) => html`
  <${Card} title=${title}>
    <${Table} rows=${worstFirst(parts)} keyOf=${(one) => one.id} empty=${empty} columns=${{
      Part: (one) => html`<${PartLink} part=${one} />`,
      State: (one) => (one.mark ? html`<${State} part=${one} />` : html`<small><bdi>${one.detail ?? rate(one.rate)}</bdi></small>`),
      ...(side && { ">Steps away": (one) => one.steps, [`>Its ${side}`]: (one) => html`<${Traffic} arrow=${one.arrow} />` }),
    }} />
  <//>`;

function OwnPage({ part: { id, kind, name, mark } }) {
  if (mark === "missing") return null;
  if (id.startsWith("service:")) return html`<a href="/services">Open the services</a>`;
  const page = PAGES[kind] ?? (id.startsWith("group:") && "/groups");
  if (!page) return html`<a href="/clients">Open the clients</a>`;
  return html`<a href=${address(page, { name: id.slice(id.indexOf(":") + 1) })}>Open the ${page === "/groups" ? "group" : kind} <bdi>${name}</bdi></a>`;
}

function Chosen({ members, traces: [up, down] }) {
  const [part] = members;
  const isTopic = part.kind === "topic";
  return html`
    ${members.length > 1 ? html`<${Parts} title="${count(members.length, part.kind)} in this box" parts=${members} />` : html`
      <section class="card body" aria-label="The chosen part">
        <div class="heading">
          <h2><bdi>${part.name}</bdi> <small>${part.kind} <bdi>${part.detail}</bdi></small></h2>
          <${OwnPage} part=${part} />
        </div>
        <${Trouble} part=${part} />
      </section>`}
    <div class="halves">
      <${Parts} title="Fed by" side="output" parts=${up.parts} empty=${isTopic ? "No writer is known. Nodes forget writers when they restart." : "No topic is known to feed it."} />
      <${Parts} title="Feeds" side="input" parts=${down.parts} empty=${isTopic ? "No group, app, view or queue reads it." : "It is not known to write to a topic."} />
    </div>`;
}

const Gaps = ({ flow }) => html`
  ${flow.silent_nodes.length > 0 && html`<p class="notice warn">No answer from ${flow.silent_nodes.join(", ")}. Writers there are missing.</p>`}
  ${flow.readers_missing && html`<p class="notice warn">A coordinator does not answer, so readers may be missing.</p>`}
  ${flow.only_own && html`<p class="notice">You see your own writers, and the readers on which you have a right. An administrator sees all.</p>`}`;

export function FlowPage({ query: { part: chosenId } }) {
  const [flow, setFlow] = useState();
  const [{ dagre, error }, setLibrary] = useState({});
  const [text, setText] = useState("");
  useFeed({ page: "flow" }, { flow: setFlow });
  useLayoutEffect(() => { // only this page needs the library
    import("./dagre.js").then((dagre) => setLibrary({ dagre }), () => setLibrary({ error: { message: "a script could not be loaded; load the page again" } }));
  }, []);
  useEffect(() => {
    const unchoose = (event) => event.key === "Escape" && !event.target.value && chosenId && navigate("/flow");
    addEventListener("keydown", unchoose);
    setText("");
    return () => removeEventListener("keydown", unchoose);
  }, [chosenId]);
  const graph = useMemo(() => flow && new Graph(flow), [flow]);
  if (error) return html`<${Problem} error=${error} />`;
  if (!graph || !dagre) return html`<${Empty}>Asking the cluster…<//>`;
  const members = graph.membersOf(chosenId);
  const traces = members.length > 0 && [graph.trace(members, "up"), graph.trace(members, "down")];
  const found = text && flow.parts.filter((one) => `${one.name} ${one.detail ?? ""}`.toLowerCase().includes(text.toLowerCase()));
  const troubled = flow.parts.filter((one) => one.mark && one.mark !== "gone");
  const gone = flow.parts.filter((one) => one.mark === "gone");
  return html`
    <${Heading} title="Flow">
      <${Input} type="search" aria-label="Find a part" placeholder="Find a part" value=${text} onInput=${(event) => setText(event.target.value)}
        onKeyDown=${(event) => event.key === "Enter" && found[0] && navigate(flowAddress(worstFirst(found)[0].id))} />
    <//>
    ${found && html`<${Parts} title="Found" parts=${found} empty="No part has such a name." />`}
    ${troubled.length > 0 && html`<div class="troubled"><${Parts} title="Needs a look" parts=${troubled} /></div>`}
    <${Card}>
      ${graph.boxes.size ? html`<${Picture} ...${{ dagre, graph, traces }} chosen=${graph.boxOf(chosenId)} />` : html`<${Empty}>There are no topics yet.<//>`}
      <p class="legend">
        <small>Click a part to see what feeds it, and what depends on it. Arrows show the records a second, or the reader's lag.</small>
        <small>Readers without a group, such as live pages, are not drawn: choose the topic that they show.</small>
      </p>
    <//>
    <${Gaps} flow=${flow} />
    ${chosenId && !traces && html`<p class="notice">The chosen part is not in the picture.</p>`}
    ${traces ? html`<${Chosen} members=${members} traces=${traces} />`
      : gone.length > 0 && html`<${Parts} title="Writers that are gone" parts=${gone} />`}`;
}
