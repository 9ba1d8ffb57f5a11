// The monitor counts what this node stores. This adds what other members store for its distributed queues.
import { call, path, seldom, useAnswer } from "./api.js";
import { counted } from "./format.js";

const ROWS_MAX = 200;

const sum = (rows, field) => rows.reduce((total, row) => total + (row[field] ?? 0), 0);

/** The counts of a queue, by the rules of the monitor's table. */
function countsOf({ channels, messages, in_flight, deferred, dead, consumers, bytes, kept, kept_bytes, away }) {
  const waiting = channels.length ? sum(channels, "ready") : messages;
  const isPartial = away?.length > 0;
  const sizes = { size_bytes: bytes, kept: kept ?? 0, kept_bytes: kept_bytes ?? 0 };
  return { waiting, in_flight, deferred, dead, consumers, ...sizes, waiting_is_partial: isPartial, dead_is_partial: isPartial };
}

/** The distributed queues that this node controls: { key, realm, info, counts, here }. `here` has its own shards. */
async function readQueues(own) {
  // The rows of both a distributed queue and a shard have this word.
  const query = { table: "queues", filter: "shard", limit: ROWS_MAX };
  const { rows } = (await call("GET", "v1/monitor", { query })).table;
  async function read({ key, realm, name }) {
    const info = await call("GET", path`v1/queues/${name}`, { query: { realm } });
    const names = (info.shards ?? []).filter(({ node }) => node === own).map(({ shard }) => shard);
    const here = rows.filter((row) => row.realm === realm && names.includes(row.name));
    return { key, realm, info, counts: countsOf(info), here };
  }
  const answers = await Promise.allSettled(rows.filter((row) => row.is_distributed).map(read));
  return answers.map(({ value }) => value).filter(Boolean); // one may have been deleted meanwhile
}

const elsewhere = ({ counts, here }, field) => Math.max(0, counts[field] - sum(here, field));

function deadFinding(queues) {
  const found = queues.filter((queue) => elsewhere(queue, "dead"));
  const total = found.reduce((dead, queue) => dead + elsewhere(queue, "dead"), 0);
  const names = found.map(({ info }) => info.name).join(", ");
  const text = `${counted(total, "dead letter")} in other members' shards of ${names}`;
  const todo = "Open them to read the reasons. Fix the consumer, then replay them.";
  return total ? [{ level: "warn", text, todo, table: "dead-letters" }] : [];
}

/** A controller holds no messages, so its own zeros are never shown. */
function wholeRow(row, queues) {
  if (!row.is_distributed) return row;
  const { counts } = queues.find(({ key }) => key === row.key) ?? {};
  const unknown = { waiting: null, in_flight: null, deferred: null, dead: null, size_bytes: null, kept: null };
  const state_label = row.state === "paused" ? "paused" : "distributed";
  return { ...row, ...unknown, in_per_s: null, out_per_s: null, kept_bytes: null, ...counts, state_label };
}

/** A view with the counts of all shards, and with `distributed` as from `readQueues`. They are read seldom. */
export function useWholeView(view, page) {
  const inputs = [page, view?.figures.queues, view && seldom(view.time_s)];
  const queues = useAnswer(() => (view?.figures.queues ? readQueues(view.peer_id) : []), inputs).data ?? [];
  if (!view) return view;
  const { figures, attention, table } = view;
  const whole = (field) => queues.reduce((total, queue) => total + elsewhere(queue, field), figures[field]);
  return {
    ...view,
    distributed: queues,
    figures: { ...figures, waiting: whole("waiting"), dead: whole("dead") },
    attention: [...attention, ...deadFinding(queues)],
    table: table && { ...table, rows: table.rows.map((row) => wholeRow(row, queues)) },
  };
}
