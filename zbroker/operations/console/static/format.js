// Numbers and times for people. Integers arrive as text, and stay exact.
import { state } from "./store.js";

const UNKNOWN = "–";
const grouped = new Intl.NumberFormat("en-US");
const short = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 3 });

export const number = (text) => (text == null ? UNKNOWN : grouped.format(BigInt(text)));
export const count = (text, noun) => `${number(text)} ${noun}${String(text) === "1" ? "" : "s"}`;
export const rate = (value) => (value == null ? UNKNOWN : `${grouped.format(+value.toFixed(value < 10 ? 1 : 0))}/s`);
export const sum = (list, of) => list.reduce((total, one) => total + Number(of(one) ?? 0), 0);
export const isInternal = (topic) => topic.name.startsWith("__") || topic.name.startsWith("_streams.") || topic.name === "_mqtt";

export function size(text) {
  if (text == null) return UNKNOWN;
  let [value, unit] = [Number(text), 0];
  for (; value >= 1024; unit++) value /= 1024;
  return `${value < 1000 ? short.format(value) : Math.round(value)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][unit]}`;
}

export function duration(seconds) {
  if (seconds == null) return UNKNOWN;
  const [length, unit] = [[31557600, "years"], [86400, "days"], [3600, "h"], [60, "min"]].find(([one]) => seconds >= 2 * one) ?? [1, "s"];
  return `${Math.round(seconds / length)} ${unit}`;
}

export function ago(ms) {
  const seconds = (Date.now() - Number(ms)) / 1000;
  if (Math.abs(seconds) < 2) return "now";
  return seconds > 0 ? `${duration(seconds)} ago` : `in ${duration(-seconds)}`;
}

// In the chosen time zone. A timestamp that is no date stays a number.
export function exactTime(ms) {
  const date = new Date(Number(ms));
  if (!(date.getUTCFullYear() > 0 && date.getUTCFullYear() < 9999)) return `${ms} ms`;
  const shifted = new Date(date - (state.utc ? 0 : date.getTimezoneOffset() * 60000));
  return shifted.toISOString().replace("T", " ").slice(0, -1);
}

export const zone = () => (state.utc ? "UTC" : Intl.DateTimeFormat().resolvedOptions().timeZone);

// "2026-03-01 14:30" in the chosen time zone, or "-15m", as ms since the epoch.
export function parseTime(text) {
  const back = /^-(\d+) ?([smhd])$/.exec(text.trim());
  const parts = /^(\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d(?::\d\d(?:\.\d+)?)?))?(Z|[+-]\d\d:\d\d)?$/.exec(text.trim());
  let ms = NaN;
  if (back) ms = Date.now() - back[1] * { s: 1e3, m: 6e4, h: 36e5, d: 864e5 }[back[2]];
  // Date takes 30 February for 2 March.
  if (parts && new Date(parts[1]).toJSON()?.startsWith(parts[1])) {
    ms = Date.parse(`${parts[1]}T${parts[2] ?? "00:00"}${parts[3] ?? (state.utc ? "Z" : "")}`);
  }
  if (Number.isNaN(ms)) throw { message: `time: found "${text}", expected a time such as ${exactTime(Date.now()).slice(0, 16)}, or -15m` };
  return String(Math.max(0, ms));
}

// Offsets are shown with commas, so they may be pasted with them.
export const digits = (text = "") => text.replace(/[,\s]/g, "");

// A time that is typed into a filter is meant in the chosen zone. In an address it has its zone, to mean the same anywhere.
const TYPED_TIME = /(["'])(\d{4}-\d\d-\d\d[ T]\d\d:\d\d(?::\d\d(?:\.\d+)?)?)(Z|[+-]\d\d:\d\d)?\1/g;
function zoneAt(time) {
  const minutes = state.utc ? 0 : -new Date(time.replace(" ", "T")).getTimezoneOffset();
  return minutes ? `${minutes < 0 ? "-" : "+"}${new Date(Math.abs(minutes) * 60000).toISOString().slice(11, 16)}` : "Z";
}
const withTimes = (text, suffix) => text.replace(TYPED_TIME, (all, quote, time, given, at) =>
  (/contains\s*$/i.test(text.slice(0, at)) ? all : `${quote}${time}${suffix(zoneAt(time), given)}${quote}`));
const TYPED_DATE = /([=<>]\s*)(["'])(\d{4}-\d\d-\d\d)\2/g;
export const zonedFilter = (text) => withTimes(text.trim().replace(TYPED_DATE, "$1$2$3 00:00$2"), (own, given) => given ?? own);
export const shownFilter = (text = "") => withTimes(text, (own, given = "Z") => (given === own ? "" : given));

// A number that comes from offsets also counts erased and compacted records.
export const upTo = (value, isBound) => `${isBound && value > 0 ? "up to " : ""}${number(value)}`;
