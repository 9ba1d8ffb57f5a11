// Subscribe, publish, request, send and put by hand.
import { mayAct, path, post } from "../api.js";
import { counted, ms, peerLabel, plain, shortPeer } from "../format.js";
import { Card, Empty, Failure, Field, Payload, submitted } from "../parts.js";
import { html, useState } from "../preact.js";
import { place, placeField } from "./queues.js";
import { Samples } from "./topics.js";

const encoding = "utf-8";
const MESSAGE = { label: "Message", name: "data", rows: 2 };

/** A form; `run(values)` returns what to show below it. */
function Form({ title, verb = title, command, fields, run, children }) {
  const [{ said, problem, busy }, setState] = useState({});
  async function perform(values) {
    if (busy) return;
    setState({ busy: true });
    try {
      setState({ said: await run(values) });
    } catch (problem) {
      setState({ problem });
    }
  }
  return html`<${Card} title=${title} tools=${html`<code class="command">${command}</code>`}>
    <form class="fields" aria-label=${title} onSubmit=${submitted(perform)}>
      ${fields.map((field) => html`<${Field} ...${field} />`)}
      <div class="result">
        <button class="primary" aria-busy=${Boolean(busy)}>${verb}</button>
        <div role="status">${said}</div>
      </div>
      <${Failure} problem=${problem} />
    </form>
    ${children}<//
  >`;
}

async function publish({ topic, realm, data }) {
  const reply = await post(path`v1/topics/${topic}/messages`, { realm, data, encoding, on_no_peers: "ok" });
  return `Published to ${counted(reply.sent_to.length, "neighbour")} and ${counted(reply.local_subscriptions, "program")} here.`;
}

async function request({ peer, name, realm, data }) {
  const message = { realm, data, encoding };
  const reply = await (peer
    ? post("v1/requests", { ...message, peer, name })
    : post(path`v1/services/${name}/requests`, message));
  return html`${shortPeer(reply.peer)} answered in ${ms(reply.elapsed_ms)}: <${Payload} data=${reply.data} />`;
}

async function sendReliably(values) {
  const { id } = await post("v1/deliveries", { ...values, encoding, when_full: "error" });
  return `Accepted as ${id}. It stays in the outbox until the member has handled it.`;
}

async function put({ queue, realm, data }) {
  const { id } = await post(path`v1/queues/${queue}/messages`, { body: data, encoding, timeout_s: 5 }, place(realm));
  return `Stored as ${id}.`;
}

function Send({ view, params }) {
  const [followed, setFollowed] = useState(null);
  if (!mayAct()) return html`<${Card}><${Empty} text="A read-only login cannot send messages." /><//>`;
  const realm = {
    label: "Realm",
    name: "realm",
    value: params.realm,
    options: view.realms.map((name) => [name, name]),
  };
  const topic = { label: "Topic", name: "topic", value: params.topic, required: true };
  const name = { label: "Name", name: "name", value: params.service, required: true };
  const peer = { label: "Member", name: "peer", value: params.peer, list: "members", pattern: "\\w+" };
  return html`<datalist id="members">
      ${view.table.rows.map((row) => html`<option value=${row.peer}>${peerLabel(row)}</option>`)}
    </datalist>
    <div class="columns">
      <${Form} title="Publish" command="dep2p publish" fields=${[topic, realm, MESSAGE]} run=${publish} />
      <${Form}
        title="Subscribe"
        verb=${followed ? `Leave ${plain(followed.topic)}` : "Subscribe"}
        command="dep2p subscribe"
        fields=${[topic, realm]}
        run=${(values) => setFollowed(followed ? null : values)}
      >
        ${followed && html`<${Samples} name=${followed.topic} realm=${followed.realm} />`}<//
      >
      <${Form}
        title="Request"
        command="dep2p request"
        fields=${[name, { ...peer, placeholder: "any that offers it" }, realm, MESSAGE]}
        run=${request}
      />
      <${Form}
        title="Send reliably"
        verb="Send"
        command="dep2p send --reliable"
        fields=${[name, { ...peer, required: true }, realm, MESSAGE]}
        run=${sendReliably}
      />
      <${Form}
        title="Put into a queue"
        verb="Put"
        command="dep2p queue put"
        fields=${[{ label: "Queue", name: "queue", value: params.queue, required: true }, placeField(view.realms, params.realm), MESSAGE]}
        run=${put}
      />
    </div>`;
}

export const send = { title: "Try it", query: () => ({ table: "members", limit: 200 }), Page: Send };
