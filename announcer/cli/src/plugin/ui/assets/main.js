// Polls the plugin, holds the page's state, and renders it.

import { serviceDetails } from "./details.js";
import { note, show } from "./dom.js";
import { ago, capitalize } from "./format.js";
import { readCluster } from "./model.js";
import * as panels from "./panels.js";
import { matching, noServices, serviceTable } from "./services.js";
import { Traffic } from "./traffic.js";

const CLUSTER_INTERVAL_MS = 3_000;
const TRAFFIC_INTERVAL_MS = 1_000;
/** Age at which the last response no longer counts as current. This also covers a request that hangs. */
const MAX_AGE_MS = 15_000;
/** Number of list items to add for "Show more". Rendering only a part keeps large clusters responsive. */
const PAGE_SIZE = 50;
/** How long a button confirms that its command was copied. */
const COPIED_MS = 2_000;
const THEMES = ["auto", "light", "dark"];
const DISCONNECTED = "Lost the connection to the plugin. Check that kubectl announcer ui is still running";

const element = (id) => document.getElementById(id);
const traffic = new Traffic();
// On a phone, the other panels come after the Services.
const limits = { services: innerWidth < 600 ? 10 : PAGE_SIZE, findings: 4, failovers: 5, nodes: 8, pools: 6, sessions: 6 };
/** The last response that had a view, with the time of its arrival. */
let latest = null;
/** Why the last request returned no view. */
let error = null;
/** The command that has just been copied. */
let copied = null;

/** Returns the reason why the page has no current data, or null. */
function outage() {
  if (error) return capitalize(error);
  if (!latest) return "Reading the cluster…";
  return Date.now() - latest.at > MAX_AGE_MS ? "The data is out of date. Waiting for the API server…" : null;
}

function render() {
  const reason = outage();
  const cluster = readCluster(latest?.view, reason !== null, (addresses) => traffic.load(addresses));
  document.body.className = `${cluster.verdict}${reason ? " outdated" : ""}`;
  show("health", panels.headline(cluster, reason));
  show("shares", panels.shares(cluster));
  show("totals", panels.totals(traffic));
  if (!latest) return ["services", "failovers", "nodes", "pools", "sessions"].forEach((id) => show(id, note("No data.")));

  const age = (Date.now() - latest.at) / 1000;
  show("server", latest.server);
  show("age", `Read ${ago(age)}`, cluster.reportAge != null && ` · oldest report ${ago(cluster.reportAge + age)}`);
  element("findings-card").hidden = cluster.findings.length === 0;
  for (const list of ["findings", "nodes", "pools", "sessions"]) show(list, panels[list](cluster[list], limits[list]));
  show("failovers", panels.failovers(latest, cluster.lastFailovers, limits.failovers));

  const services = matching(cluster.services, element("filter").value);
  const selected = services.find((service) => `#${service.id}` === location.hash) ?? services[0];
  if (!selected) return show("services", cluster.services.length > 0 ? note("No Service matches the filter.") : noServices());
  const width = element("services").clientWidth;
  const details = serviceDetails(selected, cluster, { width, traffic, flags: latest.flags, copied });
  show("services", serviceTable(services, { limit: limits.services, selected, details, traffic }));
}

/** Opens the details of a row. The row keeps its place on the screen, even if details above it close. */
function select(row) {
  const { top } = row.getBoundingClientRect();
  traffic.freezeRanking();
  history.replaceState(null, "", `#${row.dataset.service}`);
  render();
  scrollBy(0, row.getBoundingClientRect().top - top);
}

/** Copies the command of `button`. If the browser denies access to the clipboard, selects the command instead. */
async function copy(button) {
  try {
    await navigator.clipboard.writeText(button.dataset.copy);
    copied = button.dataset.copy;
    setTimeout(() => (copied = null), COPIED_MS);
  } catch {
    getSelection().selectAllChildren(button.previousSibling);
  }
}

/** Runs `update` repeatedly. A hidden tab sends no requests, so that it puts no load on the cluster. */
async function poll(interval, update) {
  for (;;) {
    const isVisible = !document.hidden;
    if (isVisible) await update().then(() => setTimeout(render));
    await new Promise((resolve) => setTimeout(resolve, isVisible ? interval : 500));
  }
}

async function get(path) {
  const response = await fetch(path).catch(() => null);
  return response?.ok ? response.json().catch(() => null) : null;
}

function setTheme(theme) {
  document.documentElement.dataset.theme = theme;
  element("theme").textContent = `Theme: ${theme}`;
}

// Storage throws if the browser blocks site data. The theme then lasts until the page is closed.
function withStorage(action) {
  try {
    return action(localStorage);
  } catch {
    return null;
  }
}

setTheme(withStorage((storage) => storage.getItem("theme")) ?? "auto");
element("theme").addEventListener("click", () => {
  const theme = THEMES[(THEMES.indexOf(document.documentElement.dataset.theme) + 1) % THEMES.length];
  setTheme(theme);
  withStorage((storage) => storage.setItem("theme", theme));
});
document.addEventListener("click", async ({ target }) => {
  const [more, row, button] = ["more", "service", "copy"].map((name) => target.closest(`[data-${name}]`));
  if (row) return select(row);
  if (more) limits[more.dataset.more] += PAGE_SIZE;
  if (button) await copy(button);
  render();
});
element("filter").addEventListener("input", render);
document.addEventListener("visibilitychange", render);
addEventListener("resize", render);
addEventListener("hashchange", render);

render();
// Data must expire even while both requests hang.
setInterval(() => document.hidden || render(), 1_000);
poll(CLUSTER_INTERVAL_MS, async () => {
  const response = await get("api/cluster");
  error = response ? response.error : DISCONNECTED;
  if (response?.view) latest = { ...response, at: Date.now() };
});
poll(TRAFFIC_INTERVAL_MS, async () => {
  const lost = { latest: traffic.latest, samples: [], error: { reason: "unavailable" } };
  traffic.add((await get(`api/traffic/${traffic.latest}`)) ?? lost);
});
