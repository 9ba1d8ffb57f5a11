// Peers, and the check of the network.
import { Action } from "../actions.js";
import { call, mayAct, path, post, seldom, useAnswer } from "../api.js";
import { ms, number, peerLabel, plain, time, UNKNOWN } from "../format.js";
import { Card, Empty, Facts, Failure, Findings, Peer, State } from "../parts.js";
import { html, shared } from "../preact.js";
import { column, LiveTable, Table } from "../table.js";

export function Ping({ row }) {
  async function ping() {
    const { rtts_ms, lost } = await post(path`v1/peers/${row.peer}/ping`);
    if (lost) throw new Error(`${peerLabel(row)} did not answer`);
    return `${peerLabel(row)} answered in ${ms(rtts_ms[0])}.`;
  }
  return html`<${Action} label="Ping" about=${peerLabel(row)} run=${ping} />`;
}

function peerActions(row) {
  const ask = {
    title: `Disconnect ${peerLabel(row)}?`,
    text: "Requests and streams on its connections fail. A member reconnects automatically.",
  };
  const run = () => call("DELETE", path`v1/peers/${row.peer}`).then(() => `Disconnected ${peerLabel(row)}.`);
  return html`<${Ping} row=${row} /><${Action} label="Disconnect" about=${peerLabel(row)} ask=${ask} run=${run} />`;
}

const pathCell = (row) =>
  html`<${State}
      word=${row.path}
    />${row.relay && html`<small>by <${Peer} peer=${row.relay} name=${row.relay_name} /></small>`}`;

export const peers = {
  title: "Peers",
  query: () => ({ table: "peers" }),
  Page: ({ view }) =>
    html`<${LiveTable}
      label="Connected peers"
      table=${view.table}
      actions=${peerActions}
      without=${["relay"]}
      cells=${{ path: pathCell }}
      empty="No peer is connected. \`dep2p netcheck\` shows why."
    />`,
};

const lastCheck = shared(null);
const PATHS = [
  column("peer", "Member", "peer"),
  column("path", "Path", "state"),
  column("transport", "Transport"),
  column("rtt_ms", "Round trip", "ms"),
  column("large", "Large packets"),
  column("clock_ahead_ms", "Clock ahead", "ms"),
  column("error", "Error"),
];
const MATRIX_MAX = 16;

/** The paths between members, by their own words. Members need no connection to each other until they talk. */
function Matrix({ realm, members }) {
  const shown = members.slice(0, MATRIX_MAX);
  const columns = [
    column("peer", "From", "peer"),
    ...shown.map((to) => ({
      ...column(to.peer, html`to <${Peer} peer=${to.peer} />`, "state"),
      plainTitle: `to ${peerLabel(to)}`,
    })),
  ];
  const between = ({ peer, words }, to) =>
    peer === to ? "" : !words ? "unknown" : (words.links.find((link) => link.peer === to)?.path ?? "not connected");
  const rows = shown.map((from) => ({
    peer: from.peer,
    ...Object.fromEntries(shown.map(({ peer }) => [peer, between(from, peer)])),
  }));
  const label = `Paths between ${shown.length < members.length ? `the first ${MATRIX_MAX}` : "the"} members of ${plain(realm)}`;
  return rows.length > 1 && html`<${Card} title=${label}><${Table} ...${{ label, columns, rows }} /><//>`;
}

function Reach({ listen, network }) {
  const lines = (texts) => (texts.length ? texts.map((text) => html`<div><code>${plain(text)}</code></div>`) : UNKNOWN);
  const facts = {
    "From outside": html`<${State} word=${network.reachability} />`,
    "Listens at": lines(listen),
    "Seen by others at": lines([...new Set([...network.verified, ...network.observed])]),
    NAT: lines(network.transports.map((each) => `${each.transport}: ${each.nat}`)),
    "Port mapping": plain(network.port_mapping.state) || UNKNOWN,
    "Relays in use": network.relays.length
      ? network.relays.map(({ peer }) => html`<div><${Peer} peer=${peer} /></div>`)
      : UNKNOWN,
    "Hole punches": `${network.hole_punches.succeeded} of ${network.hole_punches.tried} succeeded`,
  };
  return html`<${Card} title="This node"><${Facts} facts=${facts} /><//>`;
}

function Netcheck({ view }) {
  const { data, problem } = useAnswer(() => call("GET", "v1/status"), [seldom(view.time_s)]);
  const report = lastCheck.use();
  async function check() {
    lastCheck.set({ ...(await post("v1/netcheck")), time_s: Date.now() / 1000 });
    return `The check took ${number(lastCheck.get().took_s)} s.`;
  }
  const before = mayAct()
    ? "The check dials each member, and compares paths, packet sizes and clocks."
    : "The check dials members, which a read-only login may not do.";
  return html`<${Failure} problem=${problem} />
    <${Card}
      title=${report ? `Findings of ${time(report.time_s)}` : "Findings"}
      tools=${html`<${Action} label="Run the check" tone="primary" run=${check} />`}
    >
      ${report ? html`<${Findings} findings=${report.advice} />` : html`<${Empty} text=${before} />`}
    <//>
    ${report?.realms.map(
      (realm) =>
        html`<${Card} title="Paths to the members of ${plain(realm.realm)}">
            <${Table}
              label="Paths in ${plain(realm.realm)}"
              columns=${PATHS}
              rows=${realm.members}
              cells=${{ path: pathCell }}
              empty="The realm has no other member."
          /><//>
          <${Matrix} realm=${realm.realm} members=${realm.members} />`,
    )}
    ${data && html`<${Reach} ...${data} />`}`;
}

export const netcheck = { title: "Netcheck", query: () => ({}), Page: Netcheck };
