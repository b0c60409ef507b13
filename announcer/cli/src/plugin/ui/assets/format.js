// Formats numbers, times and lists.

/** Returns "1 node" or "2 nodes". */
export const count = (number, noun) => `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;

export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** Joins at most `max` items, and adds the number of the others. */
export const list = (items, max) =>
  items.slice(0, max).join(", ") + (items.length > max ? ` and ${items.length - max} more` : "");

/** Formats bytes per second as a bit rate. */
export function bitRate(bytes) {
  const units = ["bit/s", "kbit/s", "Mbit/s", "Gbit/s", "Tbit/s"];
  let [value, unit] = [bytes * 8, 0];
  for (; value >= 999.5 && unit < units.length - 1; unit++) value /= 1000;
  return `${value.toFixed(unit > 0 && value < 99.95 ? 1 : 0)} ${units[unit]}`;
}

export function duration(micros) {
  if (micros < 1000) return "< 1 ms";
  return micros < 999_500 ? `${Math.round(micros / 1000)} ms` : `${(micros / 1e6).toFixed(1)} s`;
}

/** Formats a time span in its largest unit. */
export function span(seconds) {
  const [length, unit] = [[86_400, "d"], [3600, "h"], [60, "min"]].find(([length]) => seconds >= length) ?? [1, "s"];
  return `${Math.max(0, Math.floor(seconds / length))} ${unit}`;
}

export const ago = (seconds) => `${span(seconds)} ago`;

/** Removes the middle of a text that is longer than `max`. Generated names and IP addresses differ at their end. */
export function shorten(text, max) {
  const start = Math.floor(max * 0.4);
  return text.length > max ? `${text.slice(0, start)}…${text.slice(start + 1 - max)}` : text;
}

/** Formats the size of a pool, which can be astronomical with IPv6. */
export const size = (number) => (number < 1e9 ? number.toLocaleString("en") : `about 2^${Math.round(Math.log2(number))}`);
