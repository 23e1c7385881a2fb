// Entry point of the Data view: polls the node's report (`/v1/data`) and shows it. A part of the
// page is rebuilt only when its own figures have changed.

import { showConnection } from "./connection.js";
import { columnCard, figure, siteTable } from "./data-columns.js";
import { byId, el, named, setFacts, setItems, setText } from "./dom.js";
import { Ending } from "./ending.js";
import { write } from "./format.js";
import { follow } from "./live.js";
import { followTheme } from "./theme.js";

const POLL_MS = 3000;
const TIMEOUT_MS = 20_000;
const FIRST_COLUMNS = 40;
const METRICS = {
  classification: [["AUC", "auc"], ["precision", "precision"], ["recall", "recall"]],
  regression: [["R²", "r2"], ["RMSE", "rmse"]],
};
const NO_SCORES =
  "No scores: a site has some a few seconds after its first exchange. With --epsilon or " +
  "--no-share-stats only its own terminal and state directory have them.";

let report = null;
let is_whole = false;
let is_connected = false;
const ending = new Ending();
const links = { stream: null, report: [] };

const show = (id, items, make) => setItems(byId(id), items, JSON.stringify, make);

function showGlance() {
  const { sites, scores, warnings } = report;
  const count = (verdict) => scores.filter((one) => one.verdict === verdict).length;
  const verdicts = [
    [count("worse"), "worse"],
    [count("no better"), "no better"],
    [count("unclear") + count("too few rows"), "with too few rows to tell"],
  ];
  const others = verdicts.filter(([sites]) => sites).map((pair) => pair.join(" ")).join(", ");
  const compared = count("better") + count("worse") + count("no better");
  const silent = sites.filter(({ statistics }) => statistics === "withheld").length;
  setFacts(byId("glance"), [
    ["sites", write.count(sites.length), silent ? `${silent} without statistics` : ""],
    ["rows", write.count(report.rows || null), `${write.count(report.columns.length)} column${report.columns.length === 1 ? "" : "s"}`],
    ["swarm beats alone at", compared ? `${count("better")} of ${compared}` : "–", others],
    ["warnings", write.count(warnings.length), "", warnings.length ? "fault" : ""],
  ]);
}

function warningItem({ site, text, fix }) {
  // an option with its value is set apart, to be copied
  const parts = fix.split(/(--[a-z]+ [\w=.+-]*\w(?=[.;]))/).map((part, at) => (at % 2 ? el("code", {}, part) : part));
  const seen = el("p", {}, el("strong", {}, named(site)), ": ", named(`${text}.`));
  return el("li", {}, seen, el("p", {}, el("bdi", {}, ...parts)));
}

function scoreItem(one) {
  const pair = ([title, key]) => {
    const format = key === "rmse" ? figure : write.ratio;
    const values = el("dd", {}, `${format(one.alone?.[key])} / `, el("strong", {}, format(one.swarm[key])));
    return el("div", {}, el("dt", {}, title), values);
  };
  const rows = el("p", { class: "soft rows" }, `${write.count(one.rows)} held-out rows`);
  return el(
    "li",
    {},
    el("div", {}, el("strong", {}, named(one.site)), rows),
    el("dl", {}, ...METRICS[one.task].map(pair)),
    el("p", { "data-verdict": one.verdict }, one.text),
  );
}

function scoresAbout([first]) {
  if (!first) return NO_SCORES;
  const which = first.positive ? `of the class “${first.positive}”` : "means over the classes";
  return [
    "Alone / swarm on each site's own held-out rows, the swarm's worst site first.",
    first.task === "classification" ? `Precision and recall are ${which}.` : "",
    "Gains on kinds of cases that a site has not seen yet do not show here.",
  ].join(" ");
}

// Only a node that answers knows who is there.
function sitesCard(sites, is_connected) {
  const sharing = ({ statistics, epsilon, noise }) =>
    statistics === "noised" ? `noised: epsilon ${write.number(epsilon)}, counts ± ${write.count(noise)}` : statistics;
  const cells = [
    ["rows", ({ rows }) => write.count(rows), "text"],
    ["statistics", sharing, "text"],
    ["now", ({ is_live }) => (!is_connected ? "not known" : is_live ? "live" : "away"), "text"],
  ];
  const table = siteTable("Sites", cells, sites.map((site) => [site.name, site, ""]));
  return el("section", { class: "card" }, el("h3", {}, "Sites"), table);
}

function withWarned(column) {
  const about = report.warnings.filter((one) => one.column.toLowerCase() === column.name.toLowerCase());
  return { column, warned: about.map(({ site }) => site) };
}

function showColumns() {
  const wanted = byId("filter").value.trim().toLowerCase();
  const found = report.columns.filter(({ name }) => name.toLowerCase().includes(wanted));
  const shown = is_whole ? found : found.slice(0, FIRST_COLUMNS);
  show("columns", shown.map(withWarned), ({ column, warned }) => columnCard(column, warned));
  setText(byId("found"), wanted ? `${found.length} of ${report.columns.length}` : "");
  byId("more").hidden = found.length <= FIRST_COLUMNS;
  setText(byId("more"), is_whole ? `Show the first ${FIRST_COLUMNS}` : `Show all ${found.length}`);
}

function showOverview() {
  const overview = [{ sites: report.sites, is_connected }, ...(report.label ? [withWarned(report.label)] : [])];
  show("overview", overview, ({ sites, column, warned }) => (sites ? sitesCard(sites, is_connected) : columnCard(column, warned, "label")));
}

function showReport() {
  setText(byId("swarm"), report.swarm);
  byId("no-sites").hidden = report.sites.length > 0;
  byId("report").hidden = report.sites.length === 0;
  showGlance();
  show("warnings", report.warnings, warningItem);
  setText(byId("scores-about"), scoresAbout(report.scores));
  show("scores", report.scores, scoreItem);
  showOverview();
  showColumns();
  show("notes", report.notes, (note) => el("p", {}, note));
}

// The stream knows why a node is not reached; without a fault there, the report's state holds.
function showState(changed) {
  Object.assign(links, changed);
  const [link, why] = links.stream?.[0] === "live" ? links.report : (links.stream ?? links.report);
  if (!link) return;
  is_connected = link === "live";
  document.querySelector("nav").hidden = !is_connected;
  if (report) showOverview();
  showConnection(ending.view, link, why);
}

async function fetchReport() {
  try {
    const answer = await fetch("v1/data", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    return answer.ok ? await answer.json() : null;
  } catch {
    return null;
  }
}

async function poll() {
  const found = await fetchReport();
  setTimeout(poll, POLL_MS);
  if (!found) return showState({ report: ["gone", ""] });
  if (found.format !== 1) return showState({ report: ["outdated", "reload the page"] });
  report = found;
  showState({ report: ["live", ""] });
  showReport();
}

byId("filter").addEventListener("input", showColumns);
byId("more").addEventListener("click", () => {
  is_whole = !is_whole;
  showColumns();
});
followTheme();
poll();
follow({ view: (view) => ending.show(view), report: (one) => ending.takeReport(one), state: (...stream) => showState({ stream }) });
