// Small parts that all pages use.
import { brief, decoded, nameOf, payload, plain, shortPeer, UNKNOWN } from "./format.js";
import { html, useEffect, useState } from "./preact.js";
import { href, setParams } from "./route.js";

const TONES = new Map(
  Object.entries({
    good: [
      ...["up", "direct", "active", "attached", "connected", "mesh", "ok", "public", "live", "open", "arrived"],
      ...["capturing", "up to date", "finished"],
    ],
    warn: [
      ...["relayed", "limited relay", "no consumer", "paused", "detached", "warning", "warn", "draining", "stopping"],
      ...["stalled", "channels paused", "shards unreachable", "behind", "partly unknown"],
    ],
    bad: [
      ...["down", "failed", "expired", "error", "critical", "fail", "none", "offline", "removed", "missed messages"],
      ...["failing", "readers failing", "unreachable"],
    ],
  }).flatMap(([tone, words]) => words.map((word) => [word, tone])),
);

/** A state as word, shape and colour. */
export const State = ({ word }) =>
  word ? html`<span class="state ${TONES.get(word) ?? ""}">${plain(word)}</span>` : UNKNOWN;

/** A peer. The end of its id always stands beside its name, which it may have chosen itself. */
export function Peer({ peer, name, realm }) {
  if (!peer) return UNKNOWN;
  const shown = plain(name || nameOf(peer, realm));
  return html`<span class="peer" title=${peer}
    >${shown && html`<bdi>${shown}</bdi> `}<code>${shortPeer(peer)}</code></span
  >`;
}

/** A command in backticks. A backtick in a quoted argument belongs to that argument. */
const COMMAND = /`((?:[^`'"]|'[^']*'|"[^"]*")*)`/;
const HANDLER_FAILED = "D5002";
const SIGNATURE_HEADER = "$dep2p/signed";

/** A sentence with `commands` in it. A command keeps its whole peer ids, so that it runs as shown. */
export const Prose = ({ text }) =>
  plain(text)
    .split(COMMAND)
    .map((part, index) => (index % 2 ? html`<code class="command">${part}</code>` : brief(part)));

/** A sentence that can quote a handler, whose words must not look like a command that the node advises. */
const Quoting = ({ text }) => brief(text);

export const Card = ({ title, tools, children }) =>
  html`<section class="card">
    ${
      title &&
      html`<div class="card-head">
        <h2>${title}</h2>
        ${tools && html`<div class="buttons">${tools}</div>`}
      </div>`
    }${children}
  </section>`;

export const Empty = ({ text }) => html`<p class="empty"><${Prose} text=${text} /></p>`;

/** `action` names what the user has tried, which may have happened in part. */
export const Failure = ({ problem, action }) =>
  problem &&
  html`<div class="banner bad" role="alert">
    <div>
      <strong>${action && `“${plain(action)}” did not complete: `}<${problem.code === HANDLER_FAILED ? Quoting : Prose} text=${problem.message} /></strong>
      ${" "}${problem.code && html`<code>${problem.code}</code>`}<br /><${Prose}
        text=${problem.todo}
      />
    </div>
  </div>`;

/** The realms of a page that shows one at a time. */
export const RealmTabs = ({ page, realms, realm }) =>
  realms.length > 1 &&
  html`<${Tabs} label="Realm" tabs=${realms.map((name) => [plain(name), href(page, { realm: name }), name === realm])} />`;

/** Puts the first realm into the address of such a page, so that the page keeps it. */
export const useFirstRealm = (realms, realm) =>
  useEffect(() => {
    if (!realm && realms.length) setParams({ realm: realms[0] });
  }, [realms.length, realm]);

export function Copy({ text }) {
  const [label, setLabel] = useState("Copy");
  const copy = () =>
    navigator.clipboard.writeText(text).then(
      () => setLabel("Copied"),
      () => setLabel("The browser refuses: select the text"),
    );
  return html`<button onClick=${copy}>${label}</button>`;
}

/** The fields of a stored message, below its id. */
export const fact = (name, text) => html`<small>${name} <code class="exact">${plain(text)}</code></small>`;
export const headerFacts = (headers) =>
  Object.entries(headers)
    .filter(([name]) => name !== SIGNATURE_HEADER)
    .map(([name, value]) => fact("Header", `${name}: ${JSON.stringify(value)}`));

export const Facts = ({ facts }) =>
  html`<dl class="facts">
    ${Object.entries(facts).map(
      ([name, value]) =>
        html`<div>
          <dt>${name}</dt>
          <dd>${value}</dd>
        </div>`,
    )}
  </dl>`;

/** Links to sibling views: [text, address, is current]. */
export const Tabs = ({ label, tabs }) =>
  html`<nav class="tabs" aria-label=${label}>
    ${tabs.map(([text, to, current]) => html`<a href=${to} aria-current=${current ? "page" : null}>${text}</a>`)}
  </nav>`;

function download(base64, file) {
  // With another type, a browser might render what a peer wrote as a page of this origin.
  const url = URL.createObjectURL(new Blob([decoded(base64)], { type: "application/octet-stream" }));
  Object.assign(document.createElement("a"), { href: url, download: file }).click();
  URL.revokeObjectURL(url);
}

/**
 * A payload; a long one is folded, unless the user has asked for it and so `isWhole`. `file` names the download of a
 * long or binary one, if `data` is all of it.
 */
export function Payload({ data, size_bytes, file, isWhole = false }) {
  const { text, isBinary } = payload(data, size_bytes);
  const isLong = text.length > 80;
  const shown = isLong && !isWhole
    ? html`<details>
        <summary><code>${text.slice(0, 40)} …</code></summary>
        <pre>${text}</pre>
      </details>`
    : html`<code class="exact ${isWhole ? "whole" : ""}">${text}</code>`;
  const save = html`<button aria-label="Download ${file}" onClick=${() => download(data, file)}>Download</button>`;
  return [shown, file && (isLong || isBinary) && save];
}

/** An input of a form: a choice with `options` of [value, text], several lines with `rows`, else one line. */
export function Field({ label, options, value, ...rest }) {
  const input = options
    ? html`<select ...${rest}>
        ${options.map(([each, text]) => html`<option key=${each} value=${each} defaultSelected=${each === value}>${plain(text)}</option>`)}
      </select>`
    : html`<${rest.rows ? "textarea" : "input"}
        defaultValue=${value}
        autocomplete="off"
        spellcheck=${false}
        ...${rest}
      />`;
  return html`<label class="field"><span>${label}</span>${input}</label>`;
}

/** A handler of "submit" that gets the form's values by name. */
export const submitted = (take) => (event) => {
  event.preventDefault();
  take(Object.fromEntries(new FormData(event.target)));
};

/** Findings with their next step: { kind, level, text, todo, to }. Only a problem's text has commands. */
export const Findings = ({ findings }) =>
  html`<ul class="findings">
    ${findings.map(
      ({ kind, level, text, todo, to }) =>
        html`<li>
          <${State} word=${level} />
          <div>
            <${to ? "a" : "span"} href=${to}><${kind === "problem" ? Prose : Quoting} text=${text} /><//>
            <p><${Prose} text=${todo} /></p>
          </div>
        </li>`,
    )}
  </ul>`;
