// Values as text.
import { stored } from "./preact.js";
import { route } from "./route.js";

export const inUtc = stored("utc", false);
export const UNKNOWN = "–";

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const tenths = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const known = (format) => (value) => (value == null ? UNKNOWN : format(value));

export const count = known(whole.format);
export const number = known((value) => (Math.abs(value) < 100 ? tenths : whole).format(value));
export const ms = known((value) => `${number(value)} ms`);
export const bytes = known((value) => {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, value)) / 10));
  return `${number(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
});
export const byteRate = known((value) => `${bytes(value)}/s`);
export const age = known((seconds) => {
  const parts = [
    [seconds / 86400, "d"],
    [(seconds / 3600) % 24, "h"],
    [(seconds / 60) % 60, "m"],
    [seconds % 60, "s"],
  ];
  const first = parts.findIndex(([value]) => value >= 1);
  return first < 0
    ? "0s"
    : parts
        .slice(first, first + 2)
        .map(([value, unit]) => Math.floor(value) + unit)
        .join(" ");
});

function stamp(date) {
  const shifted = new Date(date - (inUtc.get() ? 0 : date.getTimezoneOffset() * 60000));
  return isNaN(shifted) ? [UNKNOWN, ""] : shifted.toISOString().slice(0, -5).split("T");
}

export const clock = (seconds) => stamp(new Date(seconds * 1000))[1];
/** The time of day, and the date unless it is today. */
export const time = known((seconds) => {
  const [day, ofDay] = stamp(new Date(seconds * 1000));
  return day === stamp(new Date())[0] ? ofDay : `${day} ${ofDay}`;
});

export const counted = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
export const shortPeer = (peer) => `…${peer.slice(-6)}`;
/** Whether the node's counts of queued messages leave out shards. */
export const isPartial = (figures) => figures.partial_queues + figures.unread_queues > 0;
/** A count, with a plus sign if it leaves something out. */
export const atLeast = (value, isPart, format = count) => `${format(value)}${isPart && value != null ? "+" : ""}`;

let members = new Map();
/** Takes rows of { realm, peer, peer_name }, for answers that have only ids. The frame keeps them fresh. */
export const learnMembers = (rows) => (members = Map.groupBy(rows, (row) => row.peer));
/** A member's name in a realm, by default that of the page. Without a realm, all its names. */
export function nameOf(peer, realm = route.get().params.realm) {
  const rows = (members.get(peer) ?? []).filter((row) => row.peer_name && (!realm || row.realm === realm));
  return [...new Set(rows.map((row) => row.peer_name))].join(" / ");
}
export const peerLabel = (row) => plain(row.peer_name || nameOf(row.peer, row.realm)) || shortPeer(row.peer);
/** A member may have chosen its own name, so the end of its id stands beside it. */
export const nameAndEnd = (peer, realm) => `${plain(nameOf(peer, realm))} ${shortPeer(peer)}`.trimStart();

/** Text of a peer with its invisible characters spelt out: they could reverse or hide what stands beside them. */
export const plain = (text) =>
  String(text ?? "").replace(/(?![\n\t])[\p{Cc}\p{Cf}]/gu, (char) => `\\u{${char.codePointAt(0).toString(16)}}`);

/** A sentence with names and ends in place of its peer ids, as the tables have them. */
export const brief = (text, realm) => plain(text).replace(/\b12D3KooW\w{44}\b/g, (peer) => nameAndEnd(peer, realm));

/** A word of a command, quoted as a shell needs it. */
export const shellWord = (text) => (/^[\w.-]+$/.test(text) ? text : `'${text.replaceAll("'", `'"'"'`)}'`);

export const decoded = (base64) => Uint8Array.from(atob(base64), (char) => char.charCodeAt(0));
/** The size of a payload in base64. */
export const sizeOf = (base64) => (base64.length / 4) * 3 - (base64.slice(-2).split("=").length - 1);

/** { text, isBinary } of the start of a payload in base64: its text if it is UTF-8, else hex. */
export function payload(base64 = "", sizeBytes = 0) {
  const data = decoded(base64.slice(0, 4096));
  const isCut = base64.length > 4096 || data.length < sizeBytes;
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(data, { stream: isCut });
    return { text: plain(text) + (isCut ? " …" : ""), isBinary: text.includes("\0") };
  } catch {
    const hex = Array.from(data.slice(0, 64), (byte) => byte.toString(16).padStart(2, "0")).join(" ");
    return { text: hex + (data.length > 64 ? " …" : ""), isBinary: true };
  }
}
