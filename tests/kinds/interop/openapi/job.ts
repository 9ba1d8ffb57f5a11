// Publishes, receives and acknowledges a job with the generated types. Arguments: the daemon's URL, and a token.
import createClient from "openapi-fetch";
import type { paths } from "./api.js";

declare const process: { argv: string[] };
const [baseUrl, token] = process.argv.slice(2);
const client = createClient<paths>({ baseUrl, headers: { authorization: `bearer ${token}` } });
const params = { path: { queue: "jobs", channel: "workers" } };

function checked<T>(answer: { data?: T; error?: unknown }): T {
  if (answer.data === undefined) throw new Error(JSON.stringify(answer.error));
  return answer.data;
}

// By default, the generator demands each field that has a default.
const defaults = { key: "", tags: [], priority: 0, delay_s: 0, headers: {}, timeout_s: null, dedup_id: null };
checked(await client.POST("/v1/queues/{queue}/messages", { params, body: { ...defaults, body: "hi", encoding: "utf-8" } }));

const body = { count: 1, wait_s: 20, invisible_s: 600, attempt_id: "", from_start: false, exclusive: false };
const [job] = checked(await client.POST("/v1/queues/{queue}/channels/{channel}/receive", { params, body })).messages;
checked(await client.POST("/v1/queues/{queue}/channels/{channel}/ack", { params, body: { handles: [job.handle] } }));
console.log(atob(job.body));
