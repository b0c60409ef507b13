// Draws the path of a Service's traffic: clients, the nodes that announce the IP, the backend nodes, and the pods.

import { html, svg } from "./dom.js";
import { count, list, shorten } from "./format.js";

const BOX_HEIGHT = 46;
/** Below this width, the path runs from top to bottom. */
const MIN_HORIZONTAL_WIDTH = 620;
/** The weight and size of a box's lines, as in style.css. */
const [TITLE_FONT, DETAIL_FONT] = ["600 13px", "400 11.5px"];
const canvas = document.createElement("canvas").getContext("2d");

/** Shortens `text` to at most `width` pixels. It is measured, because the font depends on the user's system. */
function fit(text, font, width) {
  canvas.font = `${font} ${getComputedStyle(document.body).fontFamily}`;
  let max = text.length;
  while (max > 3 && canvas.measureText(shorten(text, max)).width > width) max--;
  return shorten(text, max);
}

/** Keeps at most `max` boxes. The last one then represents all omitted boxes, and inherits their edges. */
function limit(boxes, max, noun) {
  if (boxes.length <= max) return boxes;
  const rest = boxes.slice(max - 1);
  const [keys, parents] = [rest.flatMap((box) => box.keys), rest.flatMap((box) => box.parents)];
  const isOpen = rest.some((box) => box.isOpen);
  return [...boxes.slice(0, max - 1), { keys, parents, isOpen, title: `+ ${count(rest.length, noun)}`, detail: "not shown" }];
}

/** Returns the boxes of each stage. A box is connected to the boxes of the previous stage whose `keys` include one of its `parents`. */
function stages(service, nodes, max) {
  const node = (name, detail, parents) => {
    const { verdict, label, isForwarding } = nodes.find((node) => node.name === name) ?? { verdict: "unknown", label: "No agent" };
    return { keys: [name], parents, title: name, detail: verdict === "healthy" ? detail : label, verdict, isOpen: isForwarding };
  };
  const missing = (title, parents) => [{ keys: [title], parents, title, detail: "", verdict: "missing" }];
  const keys = (boxes) => boxes.flatMap((box) => box.keys);
  const clients = [{ keys: ["clients"], parents: [], title: "Clients", detail: `to ${service.addresses[0] ?? "no IP yet"}`, isOpen: true }];
  let entries = [...new Set([...service.leaders, ...service.advertisedBy])]
    .map((name) => node(name, service.leaders.includes(name) ? "Leader" : "BGP next hop", ["clients"]));
  if (entries.length === 0) entries = missing("Not announced", ["clients"]);
  const host = (endpoint) => endpoint.node ?? "No node";
  // Faults come first, because later boxes may be omitted.
  const endpoints = service.endpoints.toSorted((a, b) => a.isReady - b.isReady || host(a).localeCompare(host(b)));
  let backends = [...new Set(endpoints.map(host))].map((name) => node(name, "Backend node", keys(entries)));
  const state = (endpoint) => {
    if (endpoint.isReady) return { detail: endpoint.detail, verdict: service.endpointVerdict, isOpen: true };
    return nodes.find((node) => node.name === endpoint.node)?.isOff
      ? { detail: "Node unreachable", verdict: "unreachable" }
      : { detail: "Not ready", verdict: "degraded" };
  };
  let pods = endpoints.map((pod) => ({ keys: [], parents: [host(pod)], title: pod.name, ...state(pod) }));
  if (pods.length === 0) {
    backends = missing("No backend node", keys(entries));
    pods = missing("No endpoints", keys(backends));
  }
  return [clients, limit(entries, max, "node"), limit(backends, max, "node"), limit(pods, max, "pod")];
}

function drawBox({ x, y, width, title, detail, verdict }) {
  const left = verdict && verdict !== "missing" ? 26 : 13;
  const room = width - left - 6;
  return svg("g", { class: `box ${verdict ?? "plain"}`, transform: `translate(${x - width / 2} ${y - BOX_HEIGHT / 2})` },
    svg("title", {}, `${title} ${detail}`),
    svg("rect", { width, height: BOX_HEIGHT, rx: 10 }),
    left > 13 && svg("circle", { cx: 14, cy: BOX_HEIGHT / 2, r: 4 }),
    svg("text", { x: left, y: detail ? 20 : 28 }, fit(title, TITLE_FONT, room)),
    svg("text", { x: left, y: 35, class: "detail" }, fit(detail, DETAIL_FONT, room)));
}

/** Returns the picture for a container of `width` pixels. Edges are animated only if `hasTraffic` is set. */
export function pathPicture(service, nodes, width, hasTraffic) {
  const isWide = width >= MIN_HORIZONTAL_WIDTH;
  const all = stages(service, nodes, isWide ? 4 : 2);
  const height = isWide ? Math.max(...all.map((boxes) => boxes.length)) * 56 : 4 * 80 - 32;
  const boxWidth = isWide ? Math.min(190, width / 4.7) : Math.min(170, width / 2 - 8);
  all.forEach((boxes, stage) => boxes.forEach((box, index) => {
    const offset = index - (boxes.length - 1) / 2;
    box.width = boxWidth;
    box.x = isWide ? 1 + boxWidth / 2 + (stage * (width - boxWidth - 2)) / 3 : width / 2 + offset * (boxWidth + 12);
    box.y = isWide ? height / 2 + offset * 56 : 24 + stage * 80;
  }));
  const edges = all.slice(1).flatMap((boxes, stage) => boxes.flatMap((to) =>
    all[stage].filter((from) => from.keys.some((key) => to.parents.includes(key))).map((from) => {
      const [dx, dy] = isWide ? [boxWidth / 2, 0] : [0, BOX_HEIGHT / 2];
      const [x1, y1, x2, y2] = [from.x + dx, from.y + dy, to.x - dx, to.y - dy];
      const controls = isWide ? [(x1 + x2) / 2, y1, (x1 + x2) / 2, y2] : [x1, (y1 + y2) / 2, x2, (y1 + y2) / 2];
      const [d, isOpen] = [`M${x1} ${y1}C${controls} ${x2} ${y2}`, from.isOpen && to.isOpen];
      return [svg("path", { class: isOpen ? "edge open" : "edge", d }), isOpen && hasTraffic && svg("path", { class: "packets", d })];
    })));
  const label = all.map((boxes) => list(boxes.map((box) => `${box.title} ${box.detail}`), 4)).join("; then ");
  const mode = service.isPassthrough
    ? "Passthrough mode: kube-proxy or Cilium forwards the traffic to the pods."
    : "Direct server return: pods see the client's source IP.";
  return [
    svg("svg", { class: "path", viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": label }, edges, all.flat().map(drawBox)),
    service.addresses.length > 0 && html("small", {}, mode),
  ];
}
