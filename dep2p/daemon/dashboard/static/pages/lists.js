// The pages that are one table.
import { hasRight } from "../api.js";
import { plain } from "../format.js";
import { html } from "../preact.js";
import { href } from "../route.js";
import { LiveTable } from "../table.js";

const list = (title, table, { actions, ...props }) => ({
  title,
  query: () => ({ table }),
  Page: ({ view }) =>
    html`<${LiveTable} table=${view.table} actions=${actions && ((row) => actions(row, view))} ...${props} />`,
});

export const health = list("Health", "health", {
  label: "Reports of the other members",
  empty: "This node knows no other member.",
});
export const services = list("Services", "services", {
  label: "Offered services",
  empty: "No member offers a service. `dep2p reply NAME --group workers` offers one.",
  actions: ({ realm, name, peer }, view) =>
    hasRight(view, realm, "request") &&
    html`<a class="button" href=${href("send", { realm, service: name, peer })}>Request</a>`,
});
export const sessions = list("Sessions", "sessions", {
  label: "Ordered sessions",
  empty: "No session is open. `dep2p session serve NAME` serves some.",
});
export const streams = list("Files", "streams", {
  label: "Files and streams in transfer",
  empty: "No transfer is running. `dep2p stream send PEER FILE` sends a file.",
  cells: {
    file: (row) =>
      row.size_bytes
        ? html`<bdi>${plain(row.file)}</bdi
            ><progress
              aria-label="Transferred"
              max=${row.size_bytes}
              value=${Math.max(row.sent_bytes, row.received_bytes)}
            />`
        : null,
  },
});
export const events = list("Events", "events", {
  label: "Last events",
  empty: "No peer has connected or disconnected since the daemon started.",
});
export const log = list("Log", "log", { label: "Last lines", empty: "The log is empty at this level." });
export const settings = list("Configuration", "settings", {
  label: "Settings in effect",
  cells: {
    origin: ({ origin }) =>
      origin === "default" ? html`<span class="zero">default</span>` : html`<b>${plain(origin)}</b>`,
  },
});
