// The frame around every page: login, menu, and the one feed of views that the page shown needs.
// A page is { title, parent or menu, query(params), Page }: `query` asks the monitor, and `Page` draws its view.
import { Outcome, outcome, question } from "./actions.js";
import { call, login, loginProblem, mayAct, revision, useAnswer, useFeed } from "./api.js";
import { age, count, inUtc, isPartial, learnMembers, plain, shortPeer, time } from "./format.js";
import { channel } from "./pages/channel.js";
import { deadLetters, letters } from "./pages/dead-letters.js";
import * as lists from "./pages/lists.js";
import { liveTopics } from "./pages/live-topics.js";
import { mqtt, mqttSites, mqttSubscriptions } from "./pages/mqtt.js";
import { netcheck, peers } from "./pages/network.js";
import * as outbox from "./pages/outbox.js";
import { overview } from "./pages/overview.js";
import { queue, queues } from "./pages/queues.js";
import * as realm from "./pages/realm.js";
import { send } from "./pages/send.js";
import { setAside } from "./pages/set-aside.js";
import { topic, topics } from "./pages/topics.js";
import { values } from "./pages/values.js";
import { Empty, Failure, Field, Peer, State } from "./parts.js";
import {
  html,
  render,
  shared,
  stored,
  useEffect,
  useErrorBoundary,
  useLayoutEffect,
  useRef,
  useState,
} from "./preact.js";
import { href, queryText, replace, route } from "./route.js";

const PAGES = new Map(
  Object.entries({
    overview,
    peers,
    netcheck,
    mqtt,
    "mqtt-subscriptions": mqttSubscriptions,
    "mqtt-sites": mqttSites,
    topics,
    topic,
    "live-topics": liveTopics,
    values,
    queues,
    queue,
    channel,
    "dead-letters": deadLetters,
    letters,
    "set-aside": setAside,
    send,
    ...realm,
    ...outbox,
    ...lists,
  }),
);
const NO_PAGE = {
  title: "No such page",
  query: () => ({}),
  Page: () => html`<${Empty} text="Choose a page from the menu." />`,
};
const MENU = {
  "": ["overview"],
  Network: ["members", "health", "peers", "mqtt", "netcheck"],
  Messages: [
    ...["topics", "live-topics", "values", "queues", "dead-letters"],
    ...["services", "sessions", "outbox", "streams", "send"],
  ],
  Daemon: ["events", "log", "settings"],
};
const FOR_OPERATORS = ["live-topics", "values", "send", "log", "settings"];
const NAMES_FRESH_S = 60;

const theme = stored("theme", "system");
const darkSystem = matchMedia("(prefers-color-scheme: dark)");
const prefersDark = shared(darkSystem.matches);
darkSystem.addEventListener("change", (event) => prefersDark.set(event.matches));

addEventListener("keydown", (event) => {
  const filter = document.querySelector("input[type=search]");
  if (event.key !== "/" || !filter || event.target.closest("input, textarea, select, dialog")) return;
  event.preventDefault();
  filter.select();
});

// The second click of a double click would repeat an action, undo it, or meet the button of the next row.
addEventListener(
  "click",
  (event) => {
    if (event.detail < 2 || !event.target.closest("button:not(.repeats)")) return;
    event.preventDefault();
    event.stopPropagation();
  },
  { capture: true },
);

function Menu({ current, view }) {
  const [open, setOpen] = useState(false);
  const figures = view?.figures ?? {};
  const badges = {
    overview: view?.attention.length,
    members: figures.members_known - figures.members_up,
    health: view?.members_with_findings,
    "dead-letters": figures.dead,
    outbox: figures.failed,
  };
  const logOut = () =>
    call("DELETE", "login")
      .catch(() => {})
      .then(() => {
        loginProblem.set(null);
        login.set(null);
      });
  const link = (name) =>
    html`<a href=${href(name)} aria-current=${name === current ? "page" : null} onClick=${() => setOpen(false)}>
      ${PAGES.get(name).title}${badges[name] > 0 && html`<span class="badge warn">${count(badges[name])}${name === "dead-letters" && isPartial(figures) && "+"}<span class="unseen"> to look at</span></span>`}</a
    >`;
  return html`<header class="side ${open ? "open" : ""}">
    <button class="skip" onClick=${() => document.querySelector("h1").focus()}>Skip to the page</button>
    <div class="brand">
      <img src="logo.svg" alt="" width="32" height="32" />
      <div>
        <strong>dep2p</strong><small>${view ? html`<${Peer} peer=${view.peer_id} name=${view.name} />` : "…"}</small>
      </div>
      <button aria-expanded=${open} onClick=${() => setOpen(!open)}>Menu</button>
    </div>
    <nav aria-label="Pages">
      ${Object.entries(MENU).map(([group, names]) => html`${group && html`<p>${group}</p>`}${names.filter((name) => mayAct() || !FOR_OPERATORS.includes(name)).map(link)}`)}
    </nav>
    <div class="preferences">
      <${Field}
        label="Theme"
        value=${theme.get()}
        options=${["system", "light", "dark"].map((each) => [each, each])}
        onChange=${(event) => theme.set(event.target.value)}
      />
      <${Field}
        label="Times"
        value=${inUtc.get() ? "utc" : "local"}
        options=${[
          ["local", "local"],
          ["utc", "UTC"],
        ]}
        onChange=${(event) => inUtc.set(event.target.value === "utc")}
      />
      <button onClick=${logOut}>Log out</button>
    </div>
  </header>`;
}

/** A page that cannot be drawn leaves the menu and the other pages at work. */
function Contained({ children }) {
  const [problem] = useErrorBoundary(console.error);
  return problem ? html`<${Failure} problem=${problem} />` : children;
}

async function learnNames(view) {
  if (!view) return;
  const { table } = await call("GET", "v1/monitor", { query: { table: "members", limit: 200 } });
  const own = Object.entries(view.own_names).map(([realm, peer_name]) => ({ realm, peer: view.peer_id, peer_name }));
  learnMembers([...own, ...table.rows]);
}

function Dashboard({ page: name, params }) {
  const page = PAGES.get(name) ?? NO_PAGE;
  const { filter, sort, offset, ...subject } = params;
  const identity = name + queryText(subject);
  const [{ view, viewOf }, setView] = useState({});
  const query = { filter, sort, offset, ...page.query(params) };
  const feedName = `${href(name, params)} ${revision.use()}`;
  const [frozenFeed, setFrozenFeed] = useState(null);
  const frozen = frozenFeed === feedName;
  // A frozen page keeps a feed without a table, which tells it when the login ends.
  const feed = { target: () => "v1/monitor/events", query: frozen ? {} : query, name: `${feedName} ${frozen}` };
  const problem = useFeed(feed, (view) => frozen || setView({ view, viewOf: identity }));
  useAnswer(() => learnNames(view), [view?.figures.members_known, view && Math.floor(view.time_s / NAMES_FRESH_S)]);
  const heading = useRef();
  useLayoutEffect(() => {
    outcome.set(null);
    question.set(null);
    setFrozenFeed(null);
    if (view) heading.current.focus();
  }, [identity]);
  const title = page.title ?? plain(params.name);
  document.title = [title, view && (plain(view.name) || shortPeer(view.peer_id)), "dep2p"].filter(Boolean).join(" · ");
  const isAway = problem && (!problem.code || problem.code === "D3006");
  const state = isAway
    ? "offline"
    : problem
      ? "error"
      : frozen
        ? "frozen"
        : !view
          ? "connecting"
          : view.state === "running"
            ? "live"
            : view.state;
  return html`<${Menu} current=${page.parent ?? page.menu ?? name} view=${view} />
    <main aria-busy=${viewOf !== identity && !problem}>
      <div class="top">
        <h1 ref=${heading} tabindex="-1">
          ${page.parent && html`<a href=${href(page.parent)}>${PAGES.get(page.parent).title}</a> / `}<bdi>${title}</bdi>
        </h1>
        <div class="buttons">
          ${view && html`<small>${view.version} · up ${age(view.uptime_s)}</small>`}
          ${login.get()?.read_only && html`<${State} word="read-only" />`}
          <span role="status" aria-label="Connection"><${State} word=${state} /></span>
          <button onClick=${() => setFrozenFeed(frozen ? null : feedName)}>${frozen ? "Go live" : "Freeze"}</button>
        </div>
      </div>
      <${Failure}
        problem=${isAway ? { message: "The daemon does not answer", todo: `${view ? `This page shows the state of ${time(view.time_s)}. ` : ""}It resumes when the daemon is back.` } : problem}
      />
      <${Outcome} />
      ${
        viewOf === identity &&
        html`<div class="page ${problem ? "stale" : ""}" key=${identity}>
          <${Contained}><${page.Page} view=${view} params=${params} frozen=${frozen} /><//>
        </div>`
      }
    </main>`;
}

const LoggedOut = ({ problem }) =>
  html`<main class="welcome card">
    <img src="logo.svg" alt="" width="48" height="48" />
    <h1>Log in to dep2p</h1>
    <${Failure} problem=${problem} />
    <p>Run this on the daemon's machine, and open the link that it prints:</p>
    <code class="command">dep2p dashboard</code>
  </main>`;

function App() {
  const [here, current, chosen, dark] = [route.use(), login.use(), theme.use(), prefersDark.use(), inUtc.use()];
  const problem = loginProblem.use();
  document.documentElement.dataset.theme = chosen === "system" ? (dark ? "dark" : "light") : chosen;
  const token = here.page === "login" ? (here.params.token ?? "") : null;
  useEffect(() => {
    if (token === null) return;
    loginProblem.set(null);
    call("POST", "login", { key: token })
      .then(login.set, loginProblem.set)
      .then(() => replace("overview"));
  }, [token]);
  if (token !== null) return null;
  return current ? html`<${Dashboard} key=${current.key} ...${here} />` : html`<${LoggedOut} problem=${problem} />`;
}

render(html`<${App} />`, document.getElementById("app"));
