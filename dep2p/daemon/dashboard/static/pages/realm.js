// The node's realms: members, roles, invites and removals.
import { Action } from "../actions.js";
import { call, hasRight, mayAct, path, post } from "../api.js";
import { peerLabel, plain, shortPeer } from "../format.js";
import { Copy, Tabs } from "../parts.js";
import { html } from "../preact.js";
import { href } from "../route.js";
import { LiveTable } from "../table.js";
import { Ping } from "./network.js";

const choices = (names) => names.map((name) => [name, name]);
const ROLES = choices(["member", "reader", "relay", "queue-host"]);
const LIVES = [
  ["3600", "an hour"],
  ["86400", "a day"],
  ["604800", "a week"],
];
const FIRST_ROTATION =
  "From then on the realm's secret and its earlier invites admit no node, and members that this node does not know are excluded too.";

function Invite({ realm: { name: realm, kind } }) {
  const ask =
    kind === "shared secret"
      ? { text: "The invite holds the realm's secret: it admits any number of admins, until the realm's first rotation." }
      : {
          text: "The invite admits one machine.",
          fields: [
            { label: "Name", name: "name" },
            { label: "Role", name: "role", options: ROLES },
            { label: "Valid for", name: "life", value: "86400", options: LIVES },
          ],
        };
  async function invite({ name, role, life }) {
    const reply = await (life
      ? post(path`v1/realms/${realm}/invites`, { name: name || null, role, expires_in_s: Number(life) })
      : post(path`v1/realms/${realm}/invite`, {}, { shared_secret: 1 }));
    return html`<div>
      Send this as you would a password, for <code class="command">dep2p realm join</code>:
      <pre class="secret">${reply.invite}</pre>
      <${Copy} key=${reply.invite} text=${reply.invite} />
    </div>`;
  }
  return html`<${Action}
    label="Invite"
    about="to ${realm}"
    tone="primary"
    ask=${{ title: `Invite a machine to ${realm}`, ...ask }}
    run=${invite}
  />`;
}

function realmActions(realm) {
  const isFirst = realm.kind === "shared secret";
  const ask = {
    title: `Rotate the key of ${realm.name}?`,
    text: `Each member gets a new key, including those that are offline. ${isFirst ? FIRST_ROTATION : ""}`,
    typed: isFirst && "rotate",
  };
  const rotate = async () => `Epoch ${(await post(path`v1/realms/${realm.name}/epochs`)).epoch} has begun.`;
  return (
    realm.is_admin &&
    html`<${Invite} realm=${realm} /><${Action} label="Rotate" about=${realm.name} ask=${ask} run=${rotate} />`
  );
}

function memberActions(row, view) {
  const { realm, peer } = row;
  const name = peerLabel(row);
  // The user types the end of the id: a member of a realm without a ledger chooses its own name.
  const removal = {
    title: `Remove ${name} (${shortPeer(peer)}) from ${realm}?`,
    text: `All members disconnect from it, and this identity can never rejoin. ${row.role ? "" : FIRST_ROTATION}`,
    fields: [{ label: "Reason, which the member also sees", name: "reason" }],
    typed: peer.slice(-6),
  };
  /** What a removal would cut off, or a new role. */
  async function warningsOf(role) {
    const target = path`v1/realms/${realm}/members/${peer}/holdings`;
    const { holdings, has_answered } = await call("GET", target, { query: { role } });
    const warnings = holdings.map(({ what, command }) => ({ text: `This cuts off ${what}. To move it first:`, command }));
    const silent = { text: `${name} does not answer, so it may store queues or shards of which nobody else knows.` };
    return has_answered === false ? [...warnings, silent] : warnings;
  }
  const askRemoval = async () => ({ ...removal, warnings: await warningsOf() });
  const remove = ({ reason }) =>
    post(path`v1/realms/${realm}/removals`, { peer, reason }).then(() => `Removed ${name}.`);
  const limits = row.role_note ? `It has listed ${row.role_note}. It keeps those that the role has, and gets no others. ` : "";
  const change = {
    title: `Change the role of ${name}`,
    text: `${limits}Use the command line to appoint or demote an admin.`,
    fields: [{ label: "Role", name: "role", value: row.role, options: ROLES }],
    async next({ role }) {
      const warnings = role === row.role ? [] : await warningsOf(role);
      const text = "What it stores is out of reach until it has the rights again.";
      return warnings.length > 0 && { title: `Give ${name} the role ${role}?`, text, warnings };
    },
  };
  async function admit({ role }) {
    const { members } = await post(path`v1/realms/${realm}/certificates`, { peer, role });
    const { rights } = members.find((each) => each.peer === peer);
    return `${name} has the role ${role}${row.role_note ? `, with the rights: ${plain(rights.join(", ")) || "none"}` : ""}.`;
  }
  const mayChange = hasRight(view, realm, "admin") && !row.is_appointed;
  return html`<${Ping} row=${row} />
    ${mayChange && row.role && row.role !== "admin" && html`<${Action} label="Set role" about="of ${name}" ask=${change} run=${admit} />`}
    ${mayChange && html`<${Action} label="Remove" about=${name} tone="danger" ask=${askRemoval} run=${remove} />`}`;
}

function inviteActions({ realm, invite, state }, view) {
  const ask = { title: "Withdraw this invite?", text: "It admits no further machine. Members that have used it stay." };
  const withdraw = () => call("DELETE", path`v1/realms/${realm}/invites/${invite}`).then(() => "Withdrew the invite.");
  const mayWithdraw = state === "open" && hasRight(view, realm, "admin");
  return mayWithdraw && html`<${Action} label="Withdraw" tone="danger" ask=${ask} run=${withdraw} />`;
}

const TITLES = { members: "Members", realms: "Realms", invites: "Invites", removals: "Removals" };

const tab = (table, { actions, tools, count, ...props }) => ({
  title: TITLES[table],
  menu: "members",
  query: () => ({ table }),
  Page: ({ view }) =>
    html`<${Tabs}
        label="Realm"
        tabs=${Object.entries(TITLES).map(([name, title]) => [title, href(name), name === table])}
      /><${LiveTable}
        table=${view.table}
        actions=${actions && ((row) => actions(row, view))}
        tools=${tools?.(view)}
        count=${count?.(view)}
        ...${props}
      />`,
});

export const members = tab("members", {
  label: "Other members",
  count: (view) => view.figures.members_known, // a member has a row for each realm
  actions: memberActions,
  empty: "This node is alone. Invite another machine under Realms.",
});
export const realms = tab("realms", {
  label: "Joined realms",
  actions: realmActions,
  empty: "This node is not in any realm: `dep2p realm new team` or `dep2p realm join`.",
});
export const invites = tab("invites", {
  label: "Invites with limits",
  tools: (view) =>
    mayAct() &&
    view.realms.some((realm) => hasRight(view, realm, "admin")) &&
    html`<a class="button" href=${href("realms")}>Invite to a realm</a>`,
  actions: inviteActions,
  empty: "There is none.",
});
export const removals = tab("removals", { label: "Removed members", empty: "No member was removed." });
