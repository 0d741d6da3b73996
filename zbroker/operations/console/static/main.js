// The frame around the pages, and signing in.
import { html, render, useEffect, useErrorBoundary, useLayoutEffect, useState } from "./preact.js";
import { Badge, Field, Form, Problem } from "./parts.js";
import { get, lacksQuorum, navigate, post, signedOut, state, update, whyOffline } from "./store.js";
import { AppPage } from "./apps.js";
import { ClientsPage } from "./clients.js";
import { ClusterPage } from "./cluster.js";
import { FlowPage } from "./flow.js";
import { GroupsPage } from "./groups.js";
import { MeshPage } from "./mesh.js";
import { QueuesPage } from "./queues.js";
import { ServicesPage } from "./services.js";
import { TopicPage } from "./topic.js";
import { TopicsPage } from "./topics.js";
import { ViewPage } from "./view.js";

const PAGES = {
  "/": MeshPage, "/flow": FlowPage, "/app": AppPage, "/view": ViewPage, "/topics": TopicsPage, "/topic": TopicPage,
  "/groups": GroupsPage, "/queues": QueuesPage, "/services": ServicesPage, "/clients": ClientsPage, "/cluster": ClusterPage,
};
const SECTIONS = { "/app": "/flow", "/view": "/flow", "/topic": "/topics" };
const MENU = { "/": "Mesh", "/flow": "Flow", "/topics": "Topics", "/groups": "Groups", "/queues": "Queues", "/services": "Services", "/clients": "Clients", "/cluster": "Cluster" };

async function signIn(body) {
  localStorage.setItem("proof", (await post("sign-in", body)).proof);
}

async function start() {
  const token = new URLSearchParams(location.hash.slice(1)).get("token");
  let refusal;
  if (token) {
    history.replaceState(null, "", location.pathname + location.search);
    refusal = await signIn({ token }).catch((error) => error);
  }
  const session = await get("session").catch((error) => ({ refusal: error }));
  document.getElementById("loading")?.remove();
  update({ session: { refusal, ...session } });
}

const SignIn = () => html`
  <main class="sign-in card">
    <img src="/static/icon.svg" alt="" width="44" height="44" />
    <h1>Sign in to zbroker</h1>
    <${Problem} error=${state.session.refusal} />
    ${state.session.shared ? html`
      <${Form} submit="Sign in" run=${async ({ file }) => signIn({ key: await file.slice(0, 2048).text() }).then(start)}>
        <${Field} label="Your key file" hint="The console keeps the key in memory for this visit, and can do only what the key allows.">
          <input type="file" name="file" required />
        <//>
      <//>` : html`<p>Open the last link that <code>zbroker console</code> has printed in its terminal. Each link works once.</p>`}
  </main>`;

function toggleUtc() {
  localStorage.setItem("utc", !state.utc);
  update({ utc: !state.utc });
}

const Header = ({ section, stale }) => html`
  <header class="top">
    <span class="brand"><img src="/static/icon.svg" alt="" width="26" height="26" /><b>zbroker</b><span>${state.cluster?.name}</span></span>
    <nav aria-label="Pages">
      ${Object.entries(MENU).map(([path, title]) => html`<a href=${path} aria-current=${path === section ? "page" : null}>${title}</a>`)}
    </nav>
    <span class="buttons">
      ${state.session.read_only && html`<${Badge}>read-only<//>`}
      ${state.cluster?.user && html`<${Badge}>${state.cluster.user}<//>`}
      <button class="quiet" title="Switch between local time and UTC" onClick=${toggleUtc}>${state.utc ? "UTC" : "Local time"}</button>
      ${state.session.shared && html`<button class="quiet" onClick=${() => post("sign-out").then(signedOut)}>Sign out</button>`}
      ${stale || lacksQuorum() ? html`<${Badge} tone="dot bad">${stale ? "offline" : "no controller"}<//>`
        : html`<${Badge} tone="dot ${state.connection === "live" ? "good" : ""}">${state.connection}<//>`}
    </span>
  </header>`;

function Guarded({ children }) {
  const [error] = useErrorBoundary(reportError.bind(window));
  return error ? html`<${Problem} error=${{ message: `this page has failed (${error}); load it again` }} />` : children;
}

function App() {
  const [, redraw] = useState();
  useLayoutEffect(() => ["state", "popstate"].forEach((name) => addEventListener(name, () => redraw({}))), []);
  const path = location.pathname in PAGES ? location.pathname : "/";
  const query = Object.fromEntries(new URLSearchParams(location.search));
  const section = SECTIONS[path] ?? path;
  const place = `${path} ${query.name}`;
  const focusMain = () => document.querySelector("main")?.focus({ preventScroll: true });
  useEffect(() => {
    document.title = `${query.name ?? MENU[section]} · zbroker`;
    scrollTo(0, 0);
    if (state.cluster && document.activeElement === document.body) focusMain();
  }, [place]);
  if (!state.session) return null;
  if (!state.session.signed_in) return html`<${SignIn} />`;
  const stale = whyOffline();
  return html`
    <button class="skip" onClick=${focusMain}>Skip to the content</button>
    <${Header} section=${section} stale=${stale} />
    <main tabindex="-1" class=${stale ? "stale" : ""}>
      <${Problem} error=${stale}>${state.cluster && html`<br />The page shows the last known state, and keeps trying.`}<//>
      ${!stale && lacksQuorum() && html`
        <p class="notice bad" role="alert">
          The cluster has no controller. Until a majority of its voters elects one, writes may wait, and leaders and replicas are shown as they last were.
          ${path !== "/cluster" && html`${" "}<a href="/cluster">See what to do</a>`}
        </p>`}
      <${Guarded} key=${place}><${PAGES[path]} query=${query} /><//>
    </main>
    <div class="toast" role="status">${state.toast || null}</div>`;
}

addEventListener("click", (event) => {
  const link = event.target.closest("a[href]:not([download])");
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  navigate(link.href);
});
addEventListener("hashchange", start);
addEventListener("storage", (event) => event.key === "proof" && start()); // another tab has signed in
render(html`<${App} />`, document.getElementById("app"));
start();
