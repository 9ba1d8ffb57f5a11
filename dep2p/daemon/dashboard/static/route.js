// The address holds the whole view: #/queues?filter=mail&sort=-dead. Opening an address never changes the node.
import { shared } from "./preact.js";

function read() {
  const [, page, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/s);
  return { page: page || "overview", params: Object.fromEntries(new URLSearchParams(query)) };
}

export const route = shared(read());
addEventListener("hashchange", () => route.set(read()));

/** "?a=1&b=2" without the values that are null or undefined. */
export function queryText(params) {
  const text = new URLSearchParams(Object.entries(params).filter(([, value]) => value != null)).toString();
  return text && `?${text}`;
}

export const href = (page, params = {}) => `#/${page}${queryText(params)}`;

/** Show another view without a step in the browser's history. */
export function replace(page, params) {
  history.replaceState(history.state, "", href(page, params));
  route.set(read());
}

export const setParams = (changes) => replace(route.get().page, { ...route.get().params, ...changes });
