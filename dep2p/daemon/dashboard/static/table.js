// Tables. The daemon filters, sorts and pages those of the monitor, so that a page holds 50 rows however many there are.
import { mayAct } from "./api.js";
import * as format from "./format.js";
import { Card, Empty, Peer, State } from "./parts.js";
import { html, useEffect, useRef, useState } from "./preact.js";
import { route, setParams } from "./route.js";

const PAGE_ROWS = 50;
const STALE_S = 4;
const TYPING_MS = 200;
const NUMBERS = {
  count: format.count,
  number: format.number,
  bytes: format.bytes,
  byte_rate: format.byteRate,
  ms: format.ms,
  age: format.age,
};

export const column = (field, title, kind = "text") => ({ field, title, kind });

function cell(row, { field, kind }) {
  const value = row[field];
  const isPart = row[`${field}_is_partial`] || (row.is_partial && field !== "consumers");
  if (kind in NUMBERS) return format.atLeast(value, isPart, NUMBERS[kind]);
  if (field === "error" && value) return html`<bdi title=${format.plain(value)}>${format.brief(value, row.realm)}</bdi>`;
  if (kind === "time") return format.time(value);
  if (kind === "state") return html`<${State} word=${row[`${field}_label`] || value} />`;
  if (kind === "peer") return html`<${Peer} peer=${value} name=${row[`${field}_name`]} realm=${row.realm} />`;
  return value ? html`<${kind === "code" ? "code" : "bdi"}>${format.plain(value)}<//>` : format.UNKNOWN;
}

const classOf = ({ kind }) => (kind in NUMBERS ? "numeric" : `is-${kind}`);
/** A phone shows a row as a card, with this title above each value. */
const titleOf = ({ title, plainTitle }) => (typeof title === "string" ? title : plainTitle);

function Heading({ column, sort }) {
  const { field, title, kind } = column;
  if (sort === undefined) return html`<th scope="col" class=${classOf(column)}>${title}</th>`;
  const order = sort === field ? "ascending" : sort === `-${field}` ? "descending" : null;
  const next = (order ? order === "ascending" : kind in NUMBERS) ? `-${field}` : field;
  return html`<th scope="col" class=${classOf(column)} aria-sort=${order}>
    <button class="repeats" onClick=${() => setParams({ sort: next, offset: null })}>${title}</button>
  </th>`;
}

/** What a row says about one of its values, such as the queue of a shard. */
const note = (row, { field }) => row[`${field}_note`] && html`<small>${format.plain(row[`${field}_note`])}</small>`;

/** `cells` draws chosen fields; `actions(row)` gives a row's buttons; with `sort` the headings sort. */
export function Table({ label, columns, rows, cells = {}, actions, sort, empty }) {
  if (!rows.length) return html`<${Empty} text=${empty} />`;
  const acts = actions && mayAct();
  return html`<div class="scroll" role="region" aria-label=${label} tabindex="0">
    <table aria-label=${label}>
      <thead>
        <tr>
          ${columns.map((each) => html`<${Heading} column=${each} sort=${sort} />`)}
          ${acts && html`<th scope="col"><span class="unseen">Actions</span></th>`}
        </tr>
      </thead>
      <tbody>
        ${rows.map(
          (row) =>
            html`<tr key=${row.id ?? row.key}>
              ${columns.map((each) => html`<td class="${classOf(each)} ${row[each.field] ? "" : "zero"}" data-title=${titleOf(each)}>${cells[each.field]?.(row) ?? cell(row, each)}${note(row, each)}</td>`)}
              ${acts && html`<td><div class="buttons">${actions(row)}</div></td>`}
            </tr>`,
        )}
      </tbody>
    </table>
  </div>`;
}

export function Filter({ label }) {
  const [typing, setTyping] = useState(null);
  const timer = useRef();
  useEffect(() => () => clearTimeout(timer.current), []);
  function type({ target: { value } }) {
    setTyping(value);
    clearTimeout(timer.current);
    timer.current = setTimeout(() => {
      setParams({ filter: value || null, offset: null });
      setTyping(null);
    }, TYPING_MS);
  }
  return html`<input
    type="search"
    aria-label="Filter ${label}"
    placeholder="Filter  ( / )"
    maxlength="256"
    value=${typing ?? route.get().params.filter ?? ""}
    onInput=${type}
  />`;
}

/** A page of rows that the browser has, in the form of a view's table. `text(row)` is what the filter searches. */
export function pageOf(all, columns, { filter = "", sort = columns[0].field, offset = 0 }, text) {
  const words = filter.toLowerCase().split(/\s+/);
  const rows = all.filter((row) => words.every((word) => text(row).toLowerCase().includes(word)));
  const [field, sign] = sort.startsWith("-") ? [sort.slice(1), -1] : [sort, 1];
  rows.sort((a, b) => sign * ((a[field] > b[field]) - (a[field] < b[field])));
  const start = Number(offset) < rows.length ? Number(offset) : 0;
  return { columns, rows: rows.slice(start, start + PAGE_ROWS), offset: start, matching: rows.length, total: all.length, sort };
}

/**
 * The table of a view, with its filter and its pages. `without` names columns that the page says otherwise.
 * `count` is the number beside the label, if that is not the number of rows.
 */
export function LiveTable({ table, label, tools, empty, count = table.total, without = [], children, ...rest }) {
  const { rows, offset, matching, total, sort, age_s } = table;
  const turn = (by) => setParams({ offset: Math.max(0, offset + by) || null });
  const columns = table.columns.filter(({ field }) => !without.includes(field));
  return html`<${Card}
    title=${html`${label} <span class="badge">${format.count(count)}</span>`}
    tools=${html`<${Filter} label=${label} />${tools}`}
  >
    <${Table} ...${{ label, columns, rows, sort, ...rest }} empty=${total ? "No row matches the filter." : empty} />
    ${
      rows.length > 0 &&
      (rows.length < matching || age_s > STALE_S) &&
      html`<div class="card-foot">
        <span
          >${`${format.count(offset + 1)}–${format.count(offset + rows.length)} of ${format.count(matching)}`}${age_s > STALE_S && `, read ${format.age(age_s)} ago`}</span
        >
        <div class="buttons">
          <button class="repeats" disabled=${!offset} onClick=${() => turn(-PAGE_ROWS)}>Previous</button>
          <button class="repeats" disabled=${offset + rows.length >= matching} onClick=${() => turn(PAGE_ROWS)}>
            Next
          </button>
        </div>
      </div>`
    }
    ${children}
  <//>`;
}
