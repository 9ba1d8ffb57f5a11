// Reliable messages that wait, and those that have failed.
import { Action } from "../actions.js";
import { call, post, useAnswer } from "../api.js";
import { age, count, counted, peerLabel } from "../format.js";
import { Card, Tabs } from "../parts.js";
import { html } from "../preact.js";
import { href } from "../route.js";
import { LiveTable, Table } from "../table.js";

const TWICE = "The receiver may have handled a message whose answer was lost; it then handles it twice.";
const MEMBERS_SHOWN = 200;

/** `listed` is the number of messages that the page has shown, and `life` their time to live in words. */
const replay = (chosen, listed, life) => async () => {
  const { replayed } = await post("v1/outbox/replay", chosen);
  const why = "no longer in this list, or for a bridge without room";
  if (!replayed) throw new Error(`Nothing was sent: ${listed === 1 ? "the message is" : "the messages are"} ${why}`);
  const rest = replayed < listed ? ` The other ${count(listed - replayed)} are ${why}.` : "";
  return `Sending ${counted(replayed, "message")} again${life && `, with ${life}`}.${rest}`;
};

const OWN_LIFE = "the whole time to live that each had at first";
const lifeOf = ({ ttl_s }) => (ttl_s ? `a new time to live of ${ttl_s < 1 ? `${ttl_s}s` : age(ttl_s)}` : "");

const drop = (chosen) => async () => {
  const { dropped, may_arrive } = await post("v1/outbox/drop", chosen);
  if (!dropped) throw new Error("Nothing was dropped: the message is no longer in this list");
  return may_arrive
    ? "Stopped sending the message, but it may still be handled: it may have left this node, and could not be recalled."
    : `Dropped ${counted(dropped, "message")}.`;
};

const Both = ({ view: { figures, table } }) =>
  html`<${Tabs}
    label="Outbox"
    tabs=${[
      [`Waiting (${count(figures.outbox)})`, href("outbox"), table.name === "outbox"],
      [`Failed (${count(figures.failed)})`, href("failed"), table.name === "failed"],
    ]}
  />`;

function Backlogs({ time_s }) {
  const query = { table: "backlogs", limit: MEMBERS_SHOWN };
  const table = useAnswer(() => call("GET", "v1/monitor", { query }), [time_s]).data?.table;
  if (!table?.total) return null;
  const label = table.total > MEMBERS_SHOWN ? `The ${MEMBERS_SHOWN} longest backlogs` : "Waiting for each member";
  return html`<${Card} title=${label}><${Table} label=${label} columns=${table.columns} rows=${table.rows} /><//>`;
}

function Rooms({ time_s }) {
  const query = { table: "rooms", limit: MEMBERS_SHOWN };
  const table = useAnswer(() => call("GET", "v1/monitor", { query }), [time_s]).data?.table;
  if (!table?.total) return null;
  return html`<${Card} title="Storage">
    <${Table} label="Storage" columns=${table.columns} rows=${table.rows} />
  <//>`;
}

function Waiting({ view }) {
  const flush = () => post("v1/outbox/flush").then(() => "Trying every receiver now.");
  const actions = (row) =>
    html`<${Action}
      label="Give up"
      tone="danger"
      run=${drop({ id: row.message_id, realm: row.realm })}
      ask=${{ title: `Give up this message to ${peerLabel(row)}?`, text: "The node stops sending it. If it has left already, it may still be handled." }}
    />`;
  const [listed, all] = [view.table.total, Math.max(view.table.total, view.figures.outbox)];
  return html`<${Both} view=${view} /><${Backlogs} time_s=${view.time_s} /><${LiveTable}
      label="Waiting messages"
      count=${all}
      table=${view.table}
      actions=${actions}
      tools=${html`<${Action} label="Try now" disabled=${!view.table.total} run=${flush} />`}
      empty="No reliable message is waiting."
    >
      ${listed < all && html`<p class="card-foot">The list has the start of each backlog: ${count(listed)} of the ${count(all)} messages.</p>`}
    <//><${Rooms} time_s=${view.time_s} />`;
}

function Failed({ view }) {
  const { total, matching } = view.table;
  const actions = (row) =>
    html`<${Action}
        label="Send again"
        run=${replay({ id: row.message_id, realm: row.realm }, 1, lifeOf(row))}
        ask=${row.may_have_been_taken && { title: `Send it again${row.ttl_s ? `, with ${lifeOf(row)}` : ""}?`, text: TWICE }}
      />
      <${Action}
        label="Forget"
        tone="danger"
        run=${drop({ id: row.message_id, realm: row.realm, failed: true })}
        ask=${{ title: `Forget this message to ${peerLabel(row)}?`, text: "This cannot be undone." }}
      />`;
  // "All" would reach rows that the filter hides.
  const tools =
    total > 1 &&
    matching === total &&
    html`<${Action}
      label="Send all ${count(total)} again"
      run=${replay({ all: true }, total, OWN_LIFE)}
      ask=${{ title: "Send all failed messages again?", text: `They go with ${OWN_LIFE}. ${TWICE}` }}
    />`;
  return html`<${Both} view=${view} /><${LiveTable}
      label="Failed messages"
      table=${view.table}
      without=${["tries", "expires_in_s"]}
      actions=${actions}
      tools=${tools}
      empty="No reliable message has failed."
    />`;
}

export const outbox = { title: "Outbox", query: () => ({ table: "outbox" }), Page: Waiting };
export const failed = { title: "Failed", menu: "outbox", query: () => ({ table: "failed" }), Page: Failed };
