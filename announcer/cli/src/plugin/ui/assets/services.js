// The table of Services.

import { html, icon, moreButton, note } from "./dom.js";
import { bitRate, capitalize, count, list } from "./format.js";

/** Returns the Services that match every word of `filter`. */
export function matching(services, filter) {
  const words = filter.toLowerCase().split(/\s+/);
  return services.filter((service) => {
    const text = [service.id, service.verdict, service.addresses, service.leaders, service.advertisedBy].flat().join(" ");
    return words.every((word) => text.toLowerCase().includes(word));
  });
}

/** Returns the table with the first `limit` of `services`. The row of `selected` is always shown, with `details`. */
export function serviceTable(services, { limit, selected, details, traffic }) {
  const hasGraphs = traffic.error?.reason !== "forbidden";
  const titles = ["Service", "IP address", "Leader", "Endpoints", hasGraphs && "Traffic"].filter(Boolean);
  const shown = services.filter((service, index) => index < limit || service === selected);
  const peak = Math.max(...shown.map((service) => traffic.peak(service.addresses)));
  return [
    html("small", {}, peak > 0 && `Graphs share one scale, up to ${bitRate(peak)}.`),
    html("table", {},
      html("thead", {}, html("tr", {}, titles.map((title) => html("th", { scope: "col" }, title)))),
      shown.map((service) => html("tbody", { class: service === selected ? "selected" : null },
        row(service, service === selected, hasGraphs && traffic, peak),
        service === selected && html("tr", {}, html("td", { id: "details", colspan: titles.length }, details))))),
    moreButton("services", services.length - shown.length),
  ];
}

function row(service, isSelected, traffic, peak) {
  const { id, verdict, addresses, leaders, advertisedBy } = service;
  const announcers = leaders.length > 0 ? list(leaders, 2) : advertisedBy.length > 0 ? `BGP, ${count(advertisedBy.length, "node")}` : null;
  const detail = verdict === "healthy" ? null : html("b", { class: `tone ${verdict}` }, ` · ${capitalize(verdict)}`);
  return html("tr", { "data-service": id, "data-health": verdict },
    html("th", { scope: "row" }, html("button", { type: "button", "aria-expanded": isSelected },
      icon(verdict, verdict === "healthy" ? "Healthy" : null),
      html("span", {}, html("strong", {}, service.name), html("small", {}, service.namespace, detail)))),
    html("td", { class: "address" },
      addresses.length > 0 ? addresses.map((address) => html("div", { class: "mono" }, address)) : html("span", { class: "muted" }, "Pending"),
      html("small", {}, list(service.ports, 3))),
    html("td", { class: "leader" }, announcers ? html("span", { class: "chip" }, announcers) : html("span", { class: "muted" }, "None")),
    html("td", { class: "endpoints" }, `${service.readyEndpoints}/${service.endpoints.length}`, html("span", { class: "muted" }, " ready")),
    traffic && html("td", { class: "traffic" }, trafficCell(service, traffic, peak)));
}

function trafficCell(service, traffic, peak) {
  if (service.addresses.length === 0) return null;
  if (service.isPassthrough) return html("small", {}, "Not counted in passthrough mode");
  const rates = traffic.rates(service.addresses);
  return html("div", {}, traffic.graph(service.addresses, peak), rates
    ? html("div", { class: "rates", "data-bytes": Math.round(rates.in + rates.out) },
      html("small", { class: "in" }, `${bitRate(rates.in)} in`), html("small", { class: "out" }, `${bitRate(rates.out)} out`),
      rates.dropped > 0 && html("small", {}, `${rates.dropped.toFixed(1)} drops/s`))
    : html("small", { class: "rates" }, "No data"));
}

/** Explains how to create the first Service. */
export const noServices = () => note("No Services yet. Create one with ", html("code", {}, "type: LoadBalancer"),
  ", and it appears here.");
