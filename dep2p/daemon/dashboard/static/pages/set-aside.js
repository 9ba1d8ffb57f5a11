// The messages on which the handler of a durable name has failed.
import { Action } from "../actions.js";
import { call, mayAct, path, post, useAnswer } from "../api.js";
import { bytes, count, counted, plain } from "../format.js";
import { Card, Empty, fact, Failure, headerFacts, Payload, Peer } from "../parts.js";
import { html, useState } from "../preact.js";
import { column, Table } from "../table.js";

const ROWS_MAX = 100;
const REFRESH_S = 4;
const COLUMNS = [
  column("stored_s", "Captured", "time"),
  column("topic", "Topic"),
  column("sender", "Sender", "peer"),
  column("excerpt", "Payload"),
  column("attempts", "Attempts", "count"),
  column("error", "Last error"),
  column("holds", "Waiting for it"),
];

/** The start of a body, and on request all of it: a hundred bodies may be large, and on another member. */
function Body({ row: { id, excerpt, message_id }, read }) {
  const [wanted, setWanted] = useState(false);
  const { data, problem } = useAnswer(() => wanted && read(message_id), [wanted]);
  const whole = data?.messages?.[0];
  if (whole) return html`<${Payload} data=${whole.body} file="${id}.bin" isWhole />${headerFacts(whole.headers)}`;
  return html`<code class="exact whole">${plain(excerpt)}</code>
    ${message_id && html`<div><button aria-busy=${wanted && !problem} onClick=${() => setWanted(true)}>Read it all</button></div>`}
    <${Failure} problem=${problem} />`;
}

const factsOf = ({ id, size_bytes }) => [fact("Id", id), size_bytes && fact("Size", bytes(size_bytes))];

/** `durable` is a name or its id, `reader` the name to show, and `peer` the member with the queue, if it is another. */
function Messages({ view, params: { name, realm, peer, durable, reader = durable } }) {
  const query = { realm, peer };
  const target = (verb) => path`v1/queues/${name}/durables/${verb}`;
  const { data, problem } = useAnswer(
    () => call("GET", target("set-aside"), { query: { ...query, durable } }),
    [Math.floor(view.time_s / REFRESH_S)],
  );
  const messages = data?.messages ?? [];
  const rows = messages.slice(0, ROWS_MAX).map((each) => ({
    ...each,
    stored_s: each.stored_s || null,
    topic: each.topic || "(not in this copy)",
    holds: each.holds_key ? "later messages of its key" : "",
  }));
  /** The buttons for the messages with these ids, or for all. */
  function buttons(ids, about) {
    const act = async (verb) => counted((await post(target(verb), { durable, ids }, query)).messages, "message");
    const ask = {
      title: ids ? `Drop this message of ${reader}?` : `Drop all that ${reader} has set aside?`,
      text: `The handler does not get ${ids ? "it" : "them"} again, and messages that wait go on. This cannot be undone.`,
      typed: !ids && "drop",
    };
    return html`<${Action}
        label=${ids ? "Retry" : "Retry all"}
        about=${about}
        run=${async () => `Asked ${plain(reader)} to try ${await act("retry")} again now. What it handles leaves this list.`}
      />
      <${Action}
        label=${ids ? "Drop" : "Drop all"}
        about=${about}
        tone="danger"
        ask=${ask}
        run=${async () => `Dropped ${await act("drop")}.`}
      />`;
  }
  const read = (id) => post(path`v1/queues/${name}/browse`, { id, count: 1 }, query);
  const total = data && html`<span class="badge">${count(messages.length)}${data.after ? "+" : ""}</span>`;
  return html`<${Failure} problem=${problem} />
    <${Card} title=${html`Set aside by ${plain(reader)} ${total}`} tools=${rows.length > 1 && buttons()}>
      <${Table}
        label="Set aside"
        columns=${COLUMNS}
        rows=${rows}
        cells=${{ excerpt: (row) => [html`<${Body} row=${row} read=${read} />`, factsOf(row)] }}
        actions=${(row) => buttons([row.id], `the message on ${plain(row.topic)}`)}
        empty=${data ? "No message is set aside." : problem ? "The messages cannot be listed." : "Reading…"}
      />
      ${rows.length > 0 && data.member && html`<p class="card-foot"><span>The errors' texts are in the log of the program on <${Peer} peer=${data.member} />.</span></p>`}
      ${rows.length < messages.length && html`<p class="card-foot">These are the oldest ${ROWS_MAX}.</p>`}
    <//>`;
}

export const setAside = {
  parent: "queues",
  query: () => ({}),
  Page: (props) =>
    mayAct()
      ? html`<${Messages} ...${props} />`
      : html`<${Card}><${Empty} text="This list has payloads and errors, which a read-only login cannot see." /><//>`,
};
