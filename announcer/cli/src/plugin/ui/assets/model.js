// Converts the plugin's ClusterView to what the page displays. Verdicts are copied, and replaced only with Unknown.

import { capitalize, count, span } from "./format.js";

/** From worst to best. */
export const VERDICTS = ["unreachable", "unknown", "degraded", "healthy", "idle"];
/** The icon for each state of a node or a BGP session. */
const STATE_ICONS = {
  up: "healthy", established: "healthy", stale: "degraded", suspect: "degraded", down: "unreachable", maintenance: "idle",
};
const EMPTY = { data: {}, findings: [], services: [], vips: [], nodes: [], pools: [], bgpSessions: [] };

/**
 * Converts `view`. If `isOutdated` is set, every verdict and state is Unknown. Services with the same verdict are
 * sorted by the `load` of their addresses, highest first.
 */
export function readCluster(view = EMPTY, isOutdated, load) {
  const isUnknown = isOutdated || view.data.stale;
  const state = (name) => {
    const shown = (!isUnknown && name) || "unknown";
    return { verdict: STATE_ICONS[shown] ?? "unknown", label: capitalize(shown) };
  };
  const rank = (item) => VERDICTS.indexOf(item.verdict);
  const worstFirst = (items) => items.sort((a, b) => rank(a) - rank(b) || (b.load ?? 0) - (a.load ?? 0));
  return {
    verdict: isOutdated ? "unknown" : view.health,
    reportAge: view.data.oldestReportSeconds,
    findings: view.findings.map(({ problem, services }) => ({ ...problem, services })),
    services: worstFirst(view.services.map((service) => ({
      ...service,
      id: `${service.namespace}/${service.name}`,
      verdict: isOutdated ? "unknown" : service.health,
      load: load(service.addresses),
      isPassthrough: service.forwarding.mode === "passthrough",
      readyEndpoints: service.endpoints.filter((endpoint) => endpoint.ready).length,
      endpointVerdict: isUnknown ? "unknown" : "healthy",
      endpoints: service.endpoints.map(({ pod, node, ready, addresses }) =>
        ({ node, isReady: ready, name: pod ?? addresses[0] ?? "", detail: pod ? addresses[0] ?? "" : "Endpoint" })),
    }))),
    lastFailovers: view.vips.filter((vip) => vip.lastFailover)
      .map(({ lastFailover, services }) => ({ ...lastFailover, services })),
    nodes: worstFirst(view.nodes.map((node) => ({
      ...state(node.inMaintenance ? "maintenance" : node.state),
      isOff: !isUnknown && ["suspect", "down"].includes(node.state),
      name: node.name, vips: node.announcedVips, isForwarding: !isUnknown && ["up", "stale"].includes(node.state),
    }))),
    // IPv6 blocks are so large that a sum of both families would hide a full IPv4 block.
    pools: view.pools.flatMap((pool) => {
      const families = [["IPv4", pool.ipv4], ["IPv6", pool.ipv6]].filter(([, counts]) => counts.total > 0 || counts.used > 0);
      return (families.length > 0 ? families : [["", pool.ipv4]]).map(([family, { used, total }]) =>
        ({ name: pool.name, used, total, detail: pool.ready ? family : pool.message }));
    }),
    sessions: worstFirst(view.bgpSessions.map((session) => ({
      ...state(session.state), node: session.node, peer: session.peer ?? session.name,
      detail: session.error ?? [
        session.peerAsn && `AS ${session.peerAsn}`,
        session.routes != null && `${count(session.routes, "route")} · up ${span(session.uptimeSeconds)}`,
      ].filter(Boolean).join(" · "),
    }))),
  };
}
