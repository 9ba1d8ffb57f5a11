// One channel of a queue, with its consumers.
import { call, path, useAnswer } from "../api.js";
import { brief, plain } from "../format.js";
import { Card, Failure } from "../parts.js";
import { html } from "../preact.js";
import { column, Table } from "../table.js";
import { channelActions, deadLink, place, Shard, Unreachable, useQueue } from "./queues.js";

const CONSUMERS = [
  column("consumer", "Consumer"),
  column("state", "State", "state"),
  column("partitions", "Partitions"),
  column("in_flight", "In flight", "count"),
];
const OF_FIFO = [column("since_s", "Since", "time"), column("lease_left_s", "Lease left", "age")];

function Channel({ view, params: { name, channel, realm = "" } }) {
  const { data: info } = useQueue(name, realm, view.time_s);
  const { data, problem } = useAnswer(
    () => call("GET", path`v1/queues/${name}/channels/${channel}/consumers`, { query: place(realm) }),
    [view.time_s],
  );
  const consumers = (data?.consumers ?? []).map((each) => ({
    ...each,
    consumer: brief(each.consumer),
    state: each.is_stalled ? "stalled" : "active",
    in_flight: info && !info.shards?.length ? each.in_flight : null, // a controller does not know it
    partitions: each.partitions.join(", "),
  }));
  const { columns, rows } = view.table;
  return html`<${Failure} problem=${problem} />
    <${Shard} info=${info} realm=${realm} />
    <${Unreachable} info=${info} realm=${realm} />
    <${Card} title="Channel ${plain(channel)}">
      <${Table}
        label="Channel"
        columns=${columns.filter(({ field }) => !["queue", "name", "realm"].includes(field))}
        rows=${rows.filter((row) => row.name === channel)}
        cells=${{ dead: deadLink }}
        actions=${(row) => channelActions(row, info)}
        empty="The queue has no such channel."
      />
    <//>
    <${Card} title="Consumers">
      <${Table}
        label="Consumers"
        columns=${data?.exclusive ? [...CONSUMERS, ...OF_FIFO] : CONSUMERS}
        rows=${consumers}
        empty=${data ? "The channel has no consumer." : "Reading…"}
      />
    <//>`;
}

export const channel = {
  parent: "queues",
  query: ({ name, channel, realm = "" }) => ({ table: "channels", subject: name, realm, filter: channel, limit: 200 }),
  Page: Channel,
};
