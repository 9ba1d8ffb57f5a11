// The tree of topics that have messages, with their rates and last values.
import { hasRight, mayAct, useFeed } from "../api.js";
import { count, plain } from "../format.js";
import { Card, Empty, Failure, Payload, RealmTabs, submitted, useFirstRealm } from "../parts.js";
import { html, useState } from "../preact.js";
import { href } from "../route.js";
import { column, Filter, Table } from "../table.js";
import { BRANCHES_SHOWN, TopicTree } from "../topic-tree.js";

const INDENT_MAX = 6;
const COLUMNS = [
  column("label", "Topic"),
  column("topics", "Topics", "count"),
  column("per_min", "Per minute", "number"),
  column("total", "Messages", "count"),
  column("time_s", "Latest", "time"),
  column("sender", "Author", "peer"),
  column("data", "Last value"),
];

function Branch({ row: { key, label, depth, pattern, isOpen, more, limit }, realm, show }) {
  const link = html`<a href=${href("topic", { realm, name: pattern ?? key })}><bdi>${plain(label) || '""'}</bdi></a>`;
  const toggle = html`<button
    class="twig"
    aria-label="Topics below ${plain(key)}"
    aria-expanded=${isOpen}
    onClick=${() => show(pattern, isOpen ? 0 : BRANCHES_SHOWN)}
  >
    ${isOpen ? "▾" : "▸"}
  </button>`;
  return html`<span class="branch">
    ${Array.from({ length: Math.min(depth, INDENT_MAX) + !pattern }, () => html`<span class="twig" />`)}
    ${pattern && toggle}
    ${more ? html`<button onClick=${() => show(key, 2 * limit)}>Show more (${count(more)})</button>` : link}
  </span>`;
}

function Tree({ realm, pattern, filter = "", frozen }) {
  const [{ tree, hasBegun }, setTree] = useState(() => ({ tree: new TopicTree() }));
  const [shown, setShown] = useState(new Map());
  const feed = { target: () => "v1/monitor/live-topics", query: { realm, pattern }, on: !frozen };
  const problem = useFeed(feed, (report) => {
    tree.add(report);
    setTree({ tree, hasBegun: true });
  });
  const show = (branch, number) => setShown(new Map(shown).set(branch, number));
  const cells = {
    label: (row) => html`<${Branch} ...${{ row, realm, show }} />`,
    data: ({ data, size_bytes }) =>
      data === null ? "sealed" : data && html`<${Payload} data=${data} size_bytes=${size_bytes} />`,
  };
  const label = "Topics with messages";
  const isFollowed = hasBegun && !problem && !frozen;
  const status = isFollowed
    ? `This node subscribes to ${plain(pattern)} while you watch.`
    : `This node does not follow ${plain(pattern)} now.`;
  return html`<small role="status" class="exact">${pattern ? status : "Showing what this node subscribes to or captures."}</small>
    <${Failure} problem=${problem} />
    <${Card}
      title=${html`${label} <span class="badge">${count(tree.topics.size)}</span>`}
      tools=${html`<${Filter} label=${label} />`}
    >
      <${Table}
        ...${{ label, cells }}
        columns=${COLUMNS}
        rows=${tree.rows(filter, shown)}
        empty=${tree.topics.size ? "No topic matches the filter." : "No message has arrived since you opened this page."}
      />
      ${!tree.isComplete && html`<p class="card-foot">There are too many topics to count them all: follow a narrower pattern.</p>`}
    <//>`;
}

function LiveTopics({ view, params: { realm, filter }, frozen }) {
  // Following makes the node a subscriber, so the pattern is in the browser's history, where no link can put it.
  const [pattern, setPattern] = useState(history.state?.pattern ?? null);
  function follow(pattern) {
    history.replaceState({ pattern }, "");
    setPattern(pattern);
  }
  useFirstRealm(view.realms, realm);
  if (!mayAct()) return html`<${Empty} text="A read-only login cannot see payloads." />`;
  if (!realm) return !view.realms.length && html`<${Empty} text="This node is not in any realm." />`;
  const form = html`<form
    class="buttons follow"
    aria-label="Follow a pattern"
    onSubmit=${submitted((form) => follow(form.pattern.trim()))}
  >
    <input name="pattern" aria-label="Pattern" placeholder="sensors.>" defaultValue=${pattern} required autocomplete="off" />
    <button class="primary">Follow</button>
    ${pattern && html`<button type="button" onClick=${() => follow(null)}>Stop</button>`}
  </form>`;
  return html`<${RealmTabs} page="live-topics" realms=${view.realms} realm=${realm} />
    ${hasRight(view, realm, "subscribe") && form}
    <${Tree} key=${pattern} ...${{ realm, pattern, filter, frozen }} />`;
}

export const liveTopics = { title: "Live topics", query: () => ({ filter: null }), Page: LiveTopics };
