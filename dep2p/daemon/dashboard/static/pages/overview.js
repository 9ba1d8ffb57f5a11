// The first page: is the node well, and what needs its operator.
import { atLeast, byteRate, count, counted, isPartial, number } from "../format.js";
import { Card, Findings } from "../parts.js";
import { Plot } from "../plot.js";
import { html } from "../preact.js";
import { href } from "../route.js";
import { Table } from "../table.js";

const Figure = ({ label, value, note, page, bad }) =>
  html`<a class="card figure" href=${href(page)}>
    <span>${label}</span><strong class=${bad ? "alarm" : ""}>${value}</strong><span>${note}</span></a
  >`;

function firstSteps({ realms }) {
  return [
    {
      level: realms.length ? "ok" : "next",
      text: "Create a realm, or join one",
      todo: "`dep2p realm new team` or `dep2p realm join`",
    },
    {
      level: realms.length ? "next" : "then",
      text: "Invite another machine",
      todo: "`dep2p realm invite` here, `dep2p realm join` there",
      to: href("realms"),
    },
    {
      level: "then",
      text: "Send a first message",
      todo: "`dep2p subscribe chat` there, `dep2p publish chat hello` here",
      to: href("send"),
    },
  ];
}

const CLIENTS_SHOWN = 8;

// The clients with the longest backlogs. Their filters are spelled as in MQTT.
const MqttClients = ({ figures, table }) =>
  html`<${Card} title="MQTT clients: ${count(figures.mqtt_connected)} of ${count(figures.mqtt_sessions)} connected">
    <${Table} label="MQTT clients" columns=${table.columns} rows=${table.rows} />
  <//>`;

function linkOf({ table, filter, set_aside }) {
  if (!set_aside) return href(table, { filter: filter || null });
  const { queue: name, ...place } = set_aside;
  return href("set-aside", { name, ...place });
}

function Overview({ view }) {
  const { figures, attention, history } = view;
  const isPart = isPartial(figures);
  const queued = (value) => (figures.unread_queues ? "…" : atLeast(value, isPart));
  const findings = attention.map((each) => ({ ...each, to: linkOf(each) }));
  if (view.members_with_findings) {
    findings.push({
      level: "warn",
      text: `There are findings at ${counted(view.members_with_findings, "other member")}`,
      todo: "The page Health lists them, and so does `dep2p check --realm NAME`.",
      to: href("health"),
    });
  }
  const allClear = figures.unread_queues
    ? html`<p class="banner plain">Reading the shards of ${counted(figures.unread_queues, "queue")}…</p>`
    : html`<p class="banner good"><strong>Nothing needs attention.</strong></p>`;
  return html` ${findings.length ? html`<${Card} title="Needs attention"><${Findings} findings=${findings} /><//>` : allClear}
    ${!figures.members_known && html`<${Card} title="First steps"><${Findings} findings=${firstSteps(view)} /><//>`}
    <div class="figures">
      <${Figure}
        page="members"
        label="Members up"
        value=${count(figures.members_up)}
        note="of ${counted(figures.members_known, "other")}"
      />
      <${Figure} page="peers" label="Peers" value=${count(figures.peers)} note="${count(figures.relayed)} relayed" />
      <${Figure}
        page="topics"
        label="Messages in/s"
        value=${number(figures.in_per_s)}
        note="${number(figures.out_per_s)} out"
      />
      <${Figure}
        page="queues"
        label="Waiting"
        value=${queued(figures.waiting)}
        note="in ${counted(figures.queues, "queue")}"
      />
      <${Figure}
        page="dead-letters"
        label="Dead letters"
        value=${queued(figures.dead)}
        note=${isPart ? "without some shards" : "in all channels"}
        bad=${figures.dead}
      />
      <${Figure}
        page="outbox"
        label="Outbox"
        value=${count(figures.outbox)}
        note="${count(figures.failed)} failed"
      />
    </div>
    ${figures.unconfirmed > 0 && html`<p class="banner plain">Only here: no other copy has confirmed ${counted(figures.unconfirmed, "message")} of this node's <a href=${href("queues")}>captures</a>.</p>`}
    ${figures.mqtt_sessions > 0 && view.table && html`<${MqttClients} figures=${figures} table=${view.table} />`}
    <div class="columns">
      <${Plot} title="Messages a second" history=${history} series=${{ in_per_s: "in", out_per_s: "out" }} />
      <${Plot}
        title="Traffic"
        history=${history}
        series=${{ in_bytes_per_s: "in", out_bytes_per_s: "out" }}
        format=${byteRate}
      />
      <${Plot}
        title="Queued messages"
        isPart=${isPart}
        history=${history}
        series=${{ waiting: "waiting", in_flight: "in flight", dead: "dead" }}
      />
      <${Plot}
        title="Processor"
        history=${history}
        series=${{ cpu_percent: "of one core" }}
        format=${(value) => `${number(value)} %`}
      />
    </div>`;
}

export const overview = {
  title: "Overview",
  query: () => ({ history: 1, table: "mqtt", limit: CLIENTS_SHOWN }),
  Page: Overview,
};
