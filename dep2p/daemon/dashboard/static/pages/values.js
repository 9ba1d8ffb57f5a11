// The retained values of a realm, and its shared folders.
import { Action } from "../actions.js";
import { call, hasRight, mayAct, path, post, revision, seldom, useAnswer } from "../api.js";
import { count, counted, decoded, nameOf, payload, plain, time } from "../format.js";
import { Card, Empty, Failure, Payload, RealmTabs, useFirstRealm } from "../parts.js";
import { html, useRef } from "../preact.js";
import { column, LiveTable, pageOf, Table } from "../table.js";

/** A node without a copy fetches each reading from a member, so only a small one is repeated unasked. */
const REPEATED_BYTES_MAX = 65536;
const REPEATED_VALUES_MAX = 500;
const PATTERN = /(^|[./])([*+]([./]|$)|[>#]$)/;
const COMMA = /^-?\d+,\d+$/;
const JSON_TYPE = "application/json";
const VALUES = [
  column("topic", "Topic"),
  column("data", "Value"),
  column("size_bytes", "Size", "bytes"),
  column("sender", "Writer", "peer"),
  column("age_s", "Age", "age"),
  column("expires_in_s", "Expires in", "age"),
];
const FOLLOWERS = [
  column("member", "Follower"),
  column("state", "State", "state"),
  column("version", "Version", "code"),
  column("since_s", "Since", "time"),
  column("error", "Error"),
];

function followerState({ error, is_behind, is_following, version }) {
  if (error) return "error";
  if (is_behind) return "behind";
  return !is_following ? "stopped" : version ? "up to date" : "waiting";
}

function Folder({ folder: { name, version, followers } }) {
  const rows = followers.map((each) => ({ ...each, key: each.member, state: followerState(each) }));
  const behind = rows.filter((row) => row.is_behind).length;
  const label = `Followers of ${plain(name)}`;
  const summary = version
    ? html`<span>Version <code>${version}</code>: ${count(behind)} of ${counted(rows.length, "follower")} behind</span>`
    : "No version was shared.";
  return html`<${Card} title="Shared folder ${plain(name)}" tools=${summary}>
    <${Table} label=${label} columns=${FOLLOWERS} rows=${rows} empty="No follower has reported." />
  <//>`;
}

const retain = (realm, topic, message) =>
  post(path`v1/topics/${topic}/messages`, { realm, encoding: "utf-8", retain: true, on_no_peers: "ok", ...message });

/** A new value keeps the content type of `row`, so that typed readers go on reading it. */
function SetValue({ realm, row }) {
  const isText = row && decoded(row.data).length === row.size_bytes && !payload(row.data).isBinary;
  const text = isText ? new TextDecoder().decode(decoded(row.data)) : "";
  const ask = {
    title: row ? `Set ${row.topic}` : "Set a value",
    text: row ? "Every member gets the new value." : "Dots separate the levels of a topic, where MQTT has slashes.",
    fields: [
      !row && { label: "Topic", name: "topic", required: true, placeholder: "sensors.bed-1.temp" },
      { label: "Value", name: "data", value: text, rows: 2, required: true },
      { label: "Expires after seconds, or never", name: "life", type: "number", min: 1, value: row?.life_s },
    ].filter(Boolean),
  };
  async function set({ topic = row.topic, data, life }) {
    if (!row && topic.includes("/"))
      throw new Error(`Dots separate the levels of a topic: write ${topic.split("/").filter(Boolean).join(".")}`);
    const { values } = await call("GET", "v1/monitor/values", { query: { realm, pattern: topic } });
    const present = values.find((each) => each.topic === topic);
    const type = present?.content_type;
    if (kindOf(data) !== "number" && (present ? kindOf(payload(present.data).text) === "number" : COMMA.test(data)))
      throw new Error(`Readers of numbers would lose ${topic}: write a number like 1.90${present ? ", or delete the value first" : ""}`);
    if (type === JSON_TYPE && !kindOf(data)) throw new Error(`The value of ${topic} is JSON, and the new one is not`);
    await retain(realm, topic, { data, expiry_s: Number(life) || null, headers: type ? { "content-type": type } : null });
    return `Set ${plain(topic)}.`;
  }
  return html`<${Action} label=${row ? "Set" : "Set a value"} about=${row?.topic} tone=${row ? "" : "primary"} ask=${ask} run=${set} />`;
}

/** The type of a text as JSON, or null. */
function kindOf(text) {
  try {
    return typeof JSON.parse(text);
  } catch {
    return null;
  }
}

function valueActions(realm, row) {
  const ask = { title: `Delete the value of ${row.topic}?`, text: "It goes on every member. This cannot be undone." };
  const remove = () => retain(realm, row.topic, { data: "" }).then(() => `Deleted ${plain(row.topic)}.`);
  return html`<${SetValue} realm=${realm} row=${row} />
    <${Action} label="Delete" about=${row.topic} tone="danger" ask=${ask} run=${remove} />`;
}

function Listing({ view, realm, params }) {
  const pattern = PATTERN.test(params.filter?.trim() ?? "") ? params.filter.trim() : null;
  const round = useRef(0);
  const { data, problem } = useAnswer(
    async () => ({ ...(await call("GET", "v1/monitor/values", { query: { realm, pattern } })), time_s: view.time_s }),
    [pattern, round.current],
  );
  const isSmall = data && data.read_bytes <= REPEATED_BYTES_MAX && data.total <= REPEATED_VALUES_MAX;
  if (isSmall || problem) round.current = seldom(view.time_s);
  const label = pattern && data ? `Values of ${plain(data.pattern)}` : "Values";
  const rows = (data?.values ?? [])
    .filter(({ expires_s }) => !expires_s || expires_s > view.time_s)
    .map((each) => ({
      ...each,
      key: each.topic,
      topic_note: each.mqtt_name !== each.topic && each.mqtt_name && `MQTT: ${each.mqtt_name}`,
      age_s: each.written_s && Math.max(0, view.time_s - each.written_s),
      expires_in_s: each.expires_s && each.expires_s - view.time_s,
      life_s: each.expires_s && Math.ceil(each.expires_s - view.time_s),
    }));
  const text = ({ topic, sender, data }) => `${topic} ${topic.replaceAll(".", "/")} ${nameOf(sender)} ${payload(data).text}`;
  const mayWrite = hasRight(view, realm, "publish");
  const again = html`<button onClick=${() => revision.set(revision.get() + 1)}>Read again</button>`;
  const notes = data && [
    !isSmall && `Read at ${time(data.time_s)}.`,
    data.values.length < data.total &&
      `The list has ${count(data.values.length)} of them: filter by a pattern such as prices.> to see the others.`,
    data.unreadable > 0 && `Left out because this node cannot open or verify them: ${count(data.unreadable)}.`,
  ].filter(Boolean);
  return html`<${Failure} problem=${problem} />
    ${data?.is_confirmed === false && html`<p class="banner plain">These values may be old: no other member that keeps them answers.</p>`}
    <${LiveTable}
      label=${label}
      count=${data?.total ?? null}
      table=${pageOf(rows, VALUES, { ...params, filter: pattern ? "" : params.filter }, text)}
      cells=${{ data: (row) => html`<${Payload} data=${row.data} size_bytes=${row.size_bytes} />` }}
      actions=${mayWrite && ((row) => valueActions(realm, row))}
      tools=${html`${data && !isSmall && again}${mayWrite && html`<${SetValue} realm=${realm} />`}`}
      empty=${data ? "There is no value. `dep2p value set prices tea 120` sets one." : problem ? "They cannot be listed now." : "Reading…"}
    >
      ${notes?.length > 0 && html`<p class="card-foot">${notes.join(" ")}</p>`}
    <//>
    ${data?.folders.map((folder) => html`<${Folder} key=${folder.name} folder=${folder} />`)}`;
}

function Values({ view, params }) {
  const { realm } = params;
  useFirstRealm(view.realms, realm);
  if (!mayAct()) return html`<${Empty} text="A read-only login cannot see payloads." />`;
  if (!realm) return !view.realms.length && html`<${Empty} text="This node is not in any realm." />`;
  return html`<${RealmTabs} page="values" realms=${view.realms} realm=${realm} />
    <${Listing} ...${{ view, realm, params }} />`;
}

export const values = { title: "Values", query: () => ({ filter: null, sort: null, offset: null }), Page: Values };
