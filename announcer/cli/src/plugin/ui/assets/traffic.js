// Keeps the traffic samples and draws their graphs.

import { svg } from "./dom.js";

const WINDOW_MS = 120_000;
/** A graph starts this wide, and widens to `WINDOW_MS` as samples arrive. */
const MIN_WINDOW_MS = 10_000;
/** Samples that are further apart are not connected, and an older sample is not the current rate. */
const MAX_GAP_MS = 7_000;
const [WIDTH, HEIGHT] = [200, 50];

export class Traffic {
  samples = [];
  /** The sequence number of the newest sample. */
  latest = 0;
  /** Why there are no current samples, as `{reason, message}`. */
  error = null;
  /** The sample by which Services are sorted. It is set once, so that rows do not move under the pointer. */
  ranking = null;

  /** Adds a response of /api/traffic. */
  add({ latest, samples, error }) {
    const now = Date.now();
    const added = samples.map((sample) => ({ ...sample, at: now - sample.ageSeconds * 1000 }));
    // A lower sequence number means that the plugin was restarted, possibly for another cluster.
    const isRestarted = latest < this.latest;
    this.samples = isRestarted ? [] : [...this.samples, ...added].filter((sample) => now - sample.at < WINDOW_MS);
    this.latest = isRestarted ? 0 : latest;
    this.error = error;
    this.ranking ??= this.current;
  }

  /** Keeps the current order of the Services, even if the first sample is still to come. */
  freezeRanking() {
    this.ranking ??= { vips: {} };
  }

  /** Returns the byte rate of `addresses` in the sample by which Services are sorted. */
  load(addresses) {
    const rates = this.ranking && sum(this.ranking, addresses);
    return rates ? rates.in + rates.out : 0;
  }

  /** Returns the highest byte rate of `addresses` (all VIPs if omitted) in either direction. */
  peak(addresses) {
    const points = this.samples.map((sample) => sum(sample, addresses));
    return Math.max(0, ...points.flatMap((point) => [point.in, point.out]));
  }

  /** The newest sample, or null if it is too old. */
  get current() {
    const sample = this.samples.at(-1);
    return sample && Date.now() - sample.at < MAX_GAP_MS ? sample : null;
  }

  /** Returns the current rates of `addresses` (all VIPs if omitted), or null if they are not known. */
  rates(addresses) {
    return this.current && sum(this.current, addresses);
  }

  /** Draws the inbound and outbound byte rates of `addresses` (all VIPs if omitted), from 0 to `peak`. */
  graph(addresses, peak = this.peak(addresses)) {
    const points = this.samples.map((sample) => sum(sample, addresses));
    const end = this.current?.at ?? Date.now();
    const span = Math.max(MIN_WINDOW_MS, end - (points[0]?.at ?? end));
    const runs = [];
    points.forEach((point, index) => {
      if (index === 0 || point.at - points[index - 1].at > MAX_GAP_MS) runs.push([]);
      runs.at(-1).push(point);
    });
    const x = (point) => (WIDTH * (1 - (end - point.at) / span)).toFixed(1);
    const series = (direction) => runs.map((run) => {
      const y = (point) => (HEIGHT - 1 - (HEIGHT - 6) * (point[direction] / (peak || 1))).toFixed(1);
      const line = `M${run.map((point) => `${x(point)} ${y(point)}`).join("L")}`;
      return svg("g", { class: direction },
        svg("path", { class: "area", d: `${line}V${HEIGHT}H${x(run[0])}Z` }), svg("path", { class: "line", d: line }));
    });
    return svg("svg", { class: "graph", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
      series("out"), series("in"));
  }
}

function sum(sample, addresses = Object.keys(sample.vips)) {
  const total = { at: sample.at, in: 0, out: 0, dropped: 0 };
  for (const rates of addresses.map((address) => sample.vips[address]).filter(Boolean)) {
    total.in += rates.delivered.bytes;
    total.out += rates.replied.bytes;
    total.dropped += rates.dropped;
  }
  return total;
}
