// The batches of a queue: open ones, and those that have just ended.
import { Action } from "../actions.js";
import { path, post } from "../api.js";
import { atLeast, count } from "../format.js";
import { Card } from "../parts.js";
import { html } from "../preact.js";
import { href } from "../route.js";
import { column, Table } from "../table.js";

const COLUMNS = [
  column("name", "Batch"),
  column("submitter", "Submitter", "peer"),
  column("state", "State", "state"),
  column("total", "Progress"),
  column("finished", "Finished", "count"),
  column("failed", "Failed", "count"),
  column("failing", "Being retried", "count"),
];

const keyOf = ({ submitter, name }) => `${submitter}/${name}`;

function stateOf({ total, submitted, finished, failed, failing, is_cancelled, is_partial }) {
  const hasEnded = finished + failed >= total;
  if (is_cancelled) return "cancelled";
  if (hasEnded) return failed ? "failed" : "finished";
  if (is_partial) return "partly unknown";
  return failed || failing ? "failing" : submitted < total ? "being submitted" : "open";
}

export function Batches({ realm, info: { name: queue, shard_of, away, channels, batches = [], ended_batches = [] } }) {
  const ended = ended_batches.filter((each) => !batches.some((other) => keyOf(other) === keyOf(each)));
  const rows = [...batches, ...ended.map((each) => ({ ...each, is_deleted: true }))]
    .map((each) => (shard_of ? { ...each, total: each.submitted } : each))
    // A shard that restarts forgets its part of an ended batch.
    .map((each) => ({ ...each, is_partial: away?.length > 0 || (each.is_deleted && each.submitted < each.total) }))
    .map((each) => ({ ...each, realm, key: keyOf(each), state: stateOf(each) }));
  if (!rows.length) return null;
  function failures({ name, failed, channel, is_partial }) {
    const text = atLeast(failed, is_partial);
    if (!channels.some((each) => each.name === channel && each.dead)) return html`<b class="alarm">${text}</b>`;
    const to = href("letters", { realm, name: queue, channel });
    return html`<a class="alarm" aria-label="${text} failed in ${name}: the dead letters" href=${to}>${text}</a>`;
  }
  const cells = {
    total: ({ name, total, finished, failed, is_partial }) =>
      html`<span>${atLeast(finished + failed, is_partial)} of ${count(total)} ended</span
        ><progress aria-label="Progress of ${name}" max=${total} value=${finished + failed} />`,
    failed: (row) => (row.failed ? failures(row) : null),
  };
  function actions({ name, submitter, total, finished, failed, is_cancelled, is_deleted, is_partial }) {
    if (is_deleted || (is_cancelled && !is_partial) || finished + failed >= total) return null;
    const text = "Its waiting jobs are dropped. Those that workers hold may finish, and its results stay.";
    async function cancel() {
      const target = path`v1/queues/${queue}/job-batches/${name}/cancel-any`;
      const { was_known } = await post(target, { member: submitter }, { realm: realm || null });
      if (!was_known) throw new Error(`The queue no longer has the batch ${name}`);
      return `Cancelled the batch ${name}.`;
    }
    const ask = { title: `Cancel the batch ${name}?`, text };
    return html`<${Action} label="Cancel its jobs" about="of ${name}" tone="danger" ask=${ask} run=${cancel} />`;
  }
  const label = shard_of ? "This shard's parts of batches" : "Batches";
  return html`<${Card} title=${label}>
    <${Table} columns=${COLUMNS} actions=${!shard_of && actions} ...${{ label, rows, cells }} />
  <//>`;
}
