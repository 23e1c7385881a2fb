// The end of a run, at the top of both views: the result in words, and its report.
//
// The node's process exits a few seconds after the end. It sends the report along the stream
// before that, so that the page can still offer it afterwards.

import { byId, el, named, setText } from "./dom.js";
import { listed, ofNodes } from "./format.js";

// The report comes from a member, who may be byzantine. This policy precedes whatever it holds, so
// that the saved file can neither run nor load anything.
const POLICY = `<!doctype html><meta charset="utf-8"><meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'; form-action 'none'; base-uri 'none'">`;

export const hasEnded = (view) => view?.progress?.state === "ended";
// The model that the run has ended with; a node that could not get it holds an earlier one.
export const finalOf = (view) => (hasEnded(view) && view.progress.result?.is_final !== false ? view.progress.result : null);
const isPartial = (view) => hasEnded(view) && Boolean(view.progress.is_partial || finalOf(view)?.is_partial);
export const isStopping = (view) => view?.nodes.find(({ is_self }) => is_self)?.state === "leaving";

// The header's state and title where the node has said why it goes, and after a run's end the
// text below them; else null.
export function farewell(view, is_connected) {
  const why = is_connected ? "" : "this page keeps the node's last figures";
  if (isPartial(view)) return ["partial", "the run has ended without all nodes", why];
  if (hasEnded(view)) return ["ended", "the run has ended", why];
  return !is_connected && isStopping(view) ? ["stopped", "the node has stopped"] : null;
}

export class Ending {
  constructor() {
    Object.assign(this, { view: null, report: null });
  }

  takeReport({ model, html }) {
    if (this.report) URL.revokeObjectURL(this.report.url);
    // not typed as HTML, so that no browser shows it within the origin of this page
    const file = new Blob([POLICY, String(html)], { type: "application/octet-stream" });
    this.report = { model, url: URL.createObjectURL(file) };
    this.show(this.view);
  }

  show(view) {
    this.view = view;
    const result = finalOf(view);
    const card = byId("ending");
    card.hidden = !result;
    if (!result) return;
    if (!card.firstChild) card.append(...endingParts());
    card.dataset.kind = isPartial(view) ? "partial" : "complete";
    setText(byId("ending-title"), isPartial(view) ? "The run has ended without all nodes" : "The run has ended");
    const model = view.label ? `a model that predicts ${view.label}` : "one model";
    setText(byId("ending-result").firstChild, `The result is ${model}, ${makers(result, view)}.`);
    byId("ending-missing").hidden = !isPartial(view);
    setText(byId("ending-missing").firstChild, result.shortfall ? `It is partial, since ${ofNodes(result.shortfall, view)}.` : "It is partial for this node.");
    setText(byId("ending-score"), result.score ? `${ofNodes(result.score, view)}.` : "");
    setText(byId("ending-work").firstChild, view.progress.work ? `${view.progress.work}.` : "");
    const has_report = this.report?.model === result.id;
    byId("ending-report").hidden = !has_report;
    if (has_report) byId("ending-report").href = this.report.url;
    const where = result.sites.includes(view.name) ? "On this node's device" : "On their devices";
    const commands = view.label ? "p2pfl report, predict and export take" : "p2pfl report and export take";
    setText(byId("ending-use"), `It is model ${result.id}${result.name ? `, kept as ${result.name}` : ""}. ${where}, ${commands} this model.`);
  }
}

// Nodes of an open swarm have no certificates, and sign nothing.
export const confirmedBy = (view) => (view.is_keyed ? "signed by" : "confirmed by");

// Who has signed a model need not have trained it, and earlier releases tell only the former.
function makers({ sites, trained_by }, view) {
  return trained_by?.length ? `trained by ${listed(trained_by)}` : `${confirmedBy(view)} ${listed(sites)}`;
}

function endingParts() {
  return [
    el("h2", { id: "ending-title" }),
    el("p", { id: "ending-result" }, named("")),
    el("p", { id: "ending-missing" }, named("")),
    el("p", { id: "ending-score" }),
    el("p", { id: "ending-work" }, named("")),
    el("p", {}, el("a", { id: "ending-report", class: "button", download: "report.html" }, "Save the report")),
    el("p", { id: "ending-use", class: "soft" }),
  ];
}
