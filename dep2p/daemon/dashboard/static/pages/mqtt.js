// The sessions of the MQTT listener, their subscriptions, and the other members that have a listener.
import { Action } from "../actions.js";
import { post } from "../api.js";
import { counted, plain } from "../format.js";
import { Tabs } from "../parts.js";
import { html } from "../preact.js";
import { href } from "../route.js";
import { LiveTable } from "../table.js";

const TABS = { mqtt: "Clients", "mqtt-subscriptions": "Subscriptions", "mqtt-sites": "Other sites" };

const page = (table, props) => ({
  title: "MQTT",
  menu: "mqtt",
  query: ({ client }) => ({ table, subject: client }),
  Page: ({ view, params: { client } }) =>
    html`<${Tabs} label="MQTT" tabs=${Object.entries(TABS).map(([name, text]) => [text, href(name), name === table])} />
      <${LiveTable} table=${view.table} label=${TABS[table] + (client ? ` of ${plain(client)}` : "")} ...${props} />`,
});

function endSession({ name, token, backlog }) {
  const ask = {
    title: `End the session of ${name}?`,
    text: `It loses its connection, its subscriptions and what waits for it, currently ${counted(backlog, "message")}. The client may connect again, with a new session.`,
  };
  async function end() {
    const { lost } = await post("v1/mqtt/end-session", { client_id: name, login: token });
    return `Ended the session of ${plain(name)}, and lost ${counted(lost, "message")} with it.`;
  }
  return html`<${Action} label="End" about="the session of ${name}" tone="danger" ask=${ask} run=${end} />`;
}

const subscriptionsLink = ({ name, subscriptions }) =>
  subscriptions
    ? html`<a href=${href("mqtt-subscriptions", { client: name })}><code>${plain(subscriptions)}</code></a>`
    : null;

export const mqtt = page("mqtt", {
  empty: "No MQTT client has a session here. `dep2p daemon --mqtt` turns the listener on.",
  cells: { subscriptions: subscriptionsLink },
  actions: endSession,
});
export const mqttSubscriptions = page("mqtt-subscriptions", { empty: "There is no subscription." });
export const mqttSites = page("mqtt-sites", { empty: "This daemon is linked to no other member's MQTT listener." });
