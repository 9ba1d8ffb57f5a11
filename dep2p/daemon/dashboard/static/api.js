// Calls and feeds of the control API. Addresses are relative, so that a reverse proxy may add a prefix.
import { shared, stored, useEffect, useRef, useState } from "./preact.js";
import { queryText } from "./route.js";

const RETRY_MS = 1500;
const SILENCE_MS = 15000;
const SELDOM_S = 10;
const REFUSED_REQUEST = "D1005";

/** { key, read_only }, or null. */
export const login = stored("login", null);
/** Why the last login has ended, or why a link has failed. */
export const loginProblem = shared(null);
/** Rises after each action, so that the page reads the node again at once. */
export const revision = shared(0);
const visible = shared(!document.hidden);
document.addEventListener("visibilitychange", () => visible.set(!document.hidden));

export const mayAct = () => login.get()?.read_only === false;
/** Whether this node has that kind of right, or "admin", in a realm. The public network has no rights. */
export const hasRight = (view, realm, kind) => !realm || Boolean(view.rights[realm]?.includes(kind));

/** An RFC 9457 problem of the daemon, or a failure on the way to it. */
export class Problem extends Error {
  constructor({ detail, code, try: todo }) {
    super(detail);
    // The advice for a refused request is about fields and options, which a page's user has not typed.
    Object.assign(this, { code, todo: code === REFUSED_REQUEST ? null : todo });
  }
}

/** A path whose parts may be names that peers chose: path`v1/queues/${name}`. */
export function path(texts, ...names) {
  // A browser resolves "." and "..", also when they are percent-encoded, and would call another route.
  const dots = names.find((name) => /^\.{0,2}$/.test(name));
  if (dots !== undefined)
    throw new Problem({ detail: `A browser cannot address the name "${dots}"`, try: "Use the command line." });
  return String.raw(texts, ...names.map(encodeURIComponent));
}

/** The problem of an answer to the login `key`. One that ends the login takes every page away. */
function refusal(fields, key) {
  const problem = new Problem(fields);
  if (problem.code === "D6021" && key === login.get()?.key) {
    loginProblem.set(problem);
    login.set(null);
  }
  return problem;
}

async function open(method, target, { query = {}, body, signal, key = login.get()?.key } = {}) {
  const headers = { "x-dep2p-key": key ?? "", ...(body && { "content-type": "application/json" }) };
  const away = { detail: "The daemon does not answer", try: "Check that it runs: `dep2p status`." };
  const response = await fetch(target + queryText(query), {
    method,
    headers,
    signal,
    body: body && JSON.stringify(body),
  }).catch(() => {
    throw new Problem(away);
  });
  if (response.ok) return response;
  throw refusal(await response.json().catch(() => away), key);
}

export const call = async (method, target, options) => (await open(method, target, options)).json();
export const post = (target, body = {}, query = {}) => call("POST", target, { body, query });

// EventSource cannot send the header of the login, so this reads the server-sent events itself.
async function readEvents(target, query, ended, onEvent) {
  const silent = new AbortController();
  const watch = () => setTimeout(() => silent.abort(), SILENCE_MS);
  const key = login.get()?.key;
  let timer = watch();
  try {
    const response = await open("GET", target, { query, signal: AbortSignal.any([ended, silent.signal]) });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = ""; ;) {
      const { value, done } = await reader.read().catch(() => ({ done: true }));
      if (done || ended.aborted) throw new Problem({ detail: "The daemon does not answer" });
      clearTimeout(timer);
      timer = watch();
      const events = (rest + value).split("\n\n");
      rest = events.pop();
      for (const event of events.map((text) => JSON.parse(text.slice("data: ".length)))) {
        if (event.error) throw refusal(event.error, key);
        onEvent(event);
      }
    }
  } finally {
    clearTimeout(timer);
  }
}

/**
 * Follow the feed at `target()` while `on` and the tab is visible, over restarts of the daemon.
 * It opens anew when `query` or `name` changes. Returns its present problem, or null.
 */
export function useFeed({ target, query, name, on = true }, onEvent) {
  const [problem, setProblem] = useState(null);
  const wanted = visible.use() && on;
  useEffect(() => {
    setProblem(null);
    if (!wanted) return;
    const ending = new AbortController();
    (async () => {
      while (!ending.signal.aborted) {
        try {
          await readEvents(target(), query, ending.signal, (event) => {
            setProblem(null);
            onEvent(event);
          });
        } catch (error) {
          if (!ending.signal.aborted) setProblem(error);
        }
        await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
      }
    })();
    return () => ending.abort();
  }, [wanted, name, queryText(query)]);
  return problem;
}

/** An input of `useAnswer` for a call that is too costly to repeat with each view. */
export const seldom = (time_s) => Math.floor(time_s / SELDOM_S);

/** { data, problem } of a call that only reads; made again when an input changes, and after each action. */
export function useAnswer(ask, inputs) {
  const [answer, setAnswer] = useState({});
  const newest = useRef(0);
  const shown = useRef(0);
  useEffect(() => {
    const number = ++newest.current;
    // Taking only the newest call's answer would freeze a page whose calls are slower than its refresh.
    const take = (found) => {
      if (number < shown.current) return;
      shown.current = number;
      setAnswer(found);
    };
    Promise.resolve()
      .then(ask)
      .then(
        (data) => take({ data }),
        (problem) => take({ problem }),
      );
  }, [...inputs, revision.use()]);
  return answer;
}
