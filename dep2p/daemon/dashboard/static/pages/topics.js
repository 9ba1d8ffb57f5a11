// Topics, and one topic with its mesh and a sample of its messages.
import { call, hasRight, mayAct, path, useAnswer, useFeed } from "../api.js";
import { count, counted, ms, number, peerLabel, plain } from "../format.js";
import { Card, Empty, Failure, Payload } from "../parts.js";
import { Plot } from "../plot.js";
import { html, useState } from "../preact.js";
import { href } from "../route.js";
import { column, LiveTable, Table } from "../table.js";

const MESSAGES_SHOWN = 20;
const NODES_DRAWN = 16;

const isPattern = (name, realm) => Boolean(realm) && /(^|\.)[*>](\.|$)/.test(name);

const topicCells = {
  name: ({ name, realm, mqtt_name }) =>
    html`<a href=${href("topic", { realm, name })}>${plain(name)}</a>
      ${mqtt_name && mqtt_name !== name && ` (MQTT: ${plain(mqtt_name)})`}`,
  realm: ({ realm }) => plain(realm) || "public network",
};

export const topics = {
  title: "Topics",
  query: () => ({ table: "topics" }),
  Page: ({ view }) =>
    html`<${LiveTable}
      label="Joined topics"
      table=${view.table}
      cells=${topicCells}
      empty="This node has not joined any topic. \`dep2p subscribe chat\` joins one."
    />`,
};

/** This node and its neighbours. A line is as wide as its share of first copies; `message` marks the way of one. */
function Mesh({ rows, message }) {
  if (!rows.length) return html`<${Empty} text="No neighbour is in this topic: a publish reaches no other node." />`;
  const drawn = rows.slice(0, NODES_DRAWN);
  if (message?.received_from && message.sender && !drawn.some((row) => row.peer === message.sender))
    drawn.push({ peer: message.sender, link: "far" });
  const most = Math.max(1, ...rows.map((row) => row.first_per_s));
  const nodes = drawn
    .sort((a, b) => a.peer.localeCompare(b.peer))
    .map((row, index) => {
      const angle = (2 * Math.PI * index) / drawn.length - 0.45;
      return { ...row, x: 190 * Math.cos(angle), y: 82 * Math.sin(angle) };
    });
  const way = [message?.sender, message?.received_from].flatMap((peer) => nodes.filter((node) => node.peer === peer));
  const label = `This node and ${counted(rows.length, "neighbour")}; the table of neighbours has the same facts`;
  return html`<svg class="mesh" viewBox="-270 -122 540 244" role="img" aria-label=${label}>
      ${nodes.map(({ x, y, link, first_per_s }) => html`<line class="link-${link}" x2=${x} y2=${y} stroke-width=${1.5 + (5 * (first_per_s ?? 0)) / most} />`)}
      ${way.length > 0 && html`<polyline points="${way.map(({ x, y }) => `${x},${y}`).join(" ")} 0,0" />`}
      ${nodes.map(
        (node) =>
          html`<g transform="translate(${node.x} ${node.y})"
            ><circle class="link-${node.link}" r="10" />
            <text y=${node.y < 0 ? -18 : 27}
              >${peerLabel(node).slice(0, 14)}${node.first_per_s > 0 && ` · ${number(node.first_per_s)}/s`}</text
            ></g
          >`,
      )}
      <rect x="-38" y="-14" width="76" height="28" rx="14" />
      <text class="own" y="4">this node</text>
    </svg>
    <p class="card-foot" role="status">
      ${message ? wayText(message, rows) : "Solid: in the mesh. Dashed: gossip only. Wide: brings most messages first."}
    </p>`;
}

function wayText({ sender, received_from }, rows) {
  const name = (peer) => peerLabel(rows.find((row) => row.peer === peer) ?? { peer });
  if (!received_from) return "This node wrote the message.";
  if (sender === received_from) return `The message came straight from its author, ${name(sender)}.`;
  return `${sender ? name(sender) : "An unnamed author"} wrote the message; its last hop was ${name(received_from)}.`;
}

const MESSAGES = [
  column("time_s", "Time", "time"),
  column("sender", "Author", "peer"),
  column("size_bytes", "Size", "bytes"),
  column("data", "Payload"),
];

/** The newest messages of a topic while `on`. The daemon sends at most 20 a second, and counts the others. */
export function Samples({ name, realm, on = true, names, actions }) {
  const [seen, setSeen] = useState(null);
  const feed = {
    target: () => path`v1/monitor/topics/${name}/samples`,
    query: realm ? { realm } : { public: 1 },
    name,
    on,
  };
  const problem = useFeed(feed, ({ messages, skipped }) =>
    setSeen((old) =>
      old && !messages.length
        ? old
        : {
            rows: [...messages.toReversed(), ...(old?.rows ?? [])].slice(0, MESSAGES_SHOWN),
            skipped: skipped + (old?.skipped ?? 0),
          },
    ),
  );
  const state = problem ? "Not listening." : seen ? "Listening. No message has arrived yet." : "Joining…";
  const empty = on
    ? state
    : "Follow the topic to see its messages. Programs still get all of them, but a plain publish then raises no error if nobody else subscribes.";
  return html`<${Failure} problem=${problem} />
    <${Table}
      label="Messages"
      columns=${isPattern(name, realm) ? MESSAGES.toSpliced(1, 0, column("topic", "Topic")) : MESSAGES}
      rows=${seen?.rows.map((row) => ({ ...row, sender_name: names?.get(row.sender) ?? row.sender_name })) ?? []}
      cells=${{ data: Payload }}
      actions=${actions}
      empty=${empty}
    />
    ${seen?.skipped > 0 && html`<p class="card-foot">This is a sample: it leaves out ${count(seen.skipped)} messages.</p>`}`;
}

const ARRIVALS = [
  column("peer", "Node", "peer"),
  column("state", "Message", "state"),
  column("after_ms", "After the first"),
  column("error", "Error"),
];

/** The members that have a message, in the order of its arrival, by their own words. */
function Spread({ message, realm, names }) {
  const ask = async () => ({
    message,
    ...(await call("GET", path`v1/monitor/messages/${message.id}/spread`, { query: { realm } })),
  });
  const { data, problem } = useAnswer(ask, [message]);
  if (problem) return html`<${Failure} problem=${problem} />`;
  if (data?.message !== message) return html`<${Card} title="Spread"><${Empty} text="Asking the members…" /><//>`;
  const rows = data.arrivals.map((row) => ({ ...row, key: row.peer, peer_name: names.get(row.peer) }));
  const times = rows.filter((row) => row.state === "arrived").map((row) => row.after_ms);
  const after = ({ state, after_ms, within_ms }) =>
    state === "arrived"
      ? html`${ms(after_ms)} ± ${number(within_ms)}<progress aria-hidden="true" value=${after_ms} max=${times.at(-1) || 1} />`
      : null;
  return html`<${Card} title="Spread: ${times.length} of ${counted(rows.length, "node")}">
    <${Table} label="Spread" columns=${ARRIVALS} rows=${rows} cells=${{ after_ms: after }} />
    <p class="card-foot">
      A node sees only its own topics, and remembers a message for two minutes by default.
      ${data.unasked > 0 && ` Not asked: ${counted(data.unasked, "member")}. Leaves are never asked.`}
    </p>
  <//>`;
}

function Topic({ view, params: { name, realm } }) {
  const [on, setOn] = useState(false);
  const [message, setMessage] = useState(null);
  const mayPublish = realm && !isPattern(name, realm) && hasRight(view, realm, "publish");
  const tools = html`${mayPublish && html`<a class="button" href=${href("send", { realm, topic: name })}>Publish</a>`}<button
      class="primary"
      onClick=${() => setOn(!on)}
    >
      ${on ? "Stop" : "Follow"}
    </button>`;
  const names = new Map(view.table.rows.map((row) => [row.peer, row.peer_name])).set(view.peer_id, "this node");
  const showWay = (row) =>
    html`<button
      onClick=${() => {
        setMessage({ ...row });
        scrollTo(0, 0);
      }}
    >
      Show its spread
    </button>`;
  return html`<div class="columns">
      <${Card} title="Mesh"><${Mesh} rows=${view.table.rows} message=${message} /><//>
      <${Plot} title="Messages a second" history=${view.history} series=${{ in_per_s: "in", out_per_s: "out" }} />
    </div>
    ${message && realm && html`<${Spread} ...${{ message, realm, names }} />`}
    <${LiveTable} label="Neighbours" table=${view.table} empty="No neighbour is in this topic." />
    ${mayAct() && hasRight(view, realm, "subscribe") && html`<${Card} title="Messages" tools=${tools}><${Samples} name=${name} realm=${realm} on=${on} names=${names} actions=${showWay} /><//>`}`;
}

export const topic = {
  parent: "topics",
  query: ({ name, realm }) => ({ table: "neighbours", subject: name, realm, history: 1 }),
  Page: Topic,
};
