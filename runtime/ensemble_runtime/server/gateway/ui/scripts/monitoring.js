// Shows the server's state and traffic. A figure is visible only while the server responds.

import {estimateQuantile, showCharts} from "./charts.js";
import {byId, make, showScrollHints} from "./dom.js";
import {getParameter} from "./model.js";
import {formatNumber, formatPercent, formatTime, sum} from "./numbers.js";
import {showCalls, showPlacement} from "./placement.js";

export const POLL_SECONDS = 2;
const REMEDIES = {
  500: "See the server log.",
  503: "Retry later. If the error persists, add devices or replicas.",
  504: "Add devices, or raise serving.timeoutMs.",
};

/** The latest status, unless the server has been unreachable since. */
let latest = null;
let receivedAt = null;

const countFailures = status => sum(Object.values(status.failed));
// With transforms, the server counts items and not rows.
const nameRateUnit = status => status.transform_workers.length ? "items/s" : "rows/s";

/** The change of the counters between two polls. Without an earlier poll, no rate is known. */
class Interval {
  constructor(before, now, seconds) {
    const hasRestarted = before !== null && (before.signature !== now.signature || before.requests > now.requests);
    this.before = hasRestarted ? null : before;
    this.now = now;
    this.seconds = seconds;
  }

  /** `read` returns a counter of a status. */
  measureIncrease(read) {
    return this.before ? Math.max(0, read(this.now) - (read(this.before) ?? 0)) : 0;
  }

  formatRate(read) {
    return this.before ? formatNumber(this.measureIncrease(read) / this.seconds) : "–";
  }
}

export function showState(text, isGood) {
  byId("state").textContent = `${isGood ? "✓" : "✗"} ${text}`;
  byId("state").className = isGood ? "good" : "bad";
}

export function showAge() {
  if (receivedAt === null) return;
  byId("age").textContent = `The last data arrived ${Math.floor((performance.now() - receivedAt) / 1000)} s ago.`;
}

export function showUnreachable(error) {
  latest = null;
  document.title = `unreachable: ${byId("name").textContent}`;
  showState(`server unreachable: ${error.message}`, false);
  byId("monitoring").hidden = true;
  showAge();
}

export function showStatus(status) {
  const interval = new Interval(latest, status, (performance.now() - receivedAt) / 1000);
  latest = status;
  receivedAt = performance.now();
  document.title = status.ready ? status.model : `not ready: ${status.model}`;
  byId("name").textContent = status.model;
  showState(status.ready ? "ready" : `not ready: ${status.reason}`, status.ready);
  showAge();
  byId("monitoring").hidden = false;
  byId("figures").replaceChildren(...listFigures(interval));
  redrawCharts();
  showCalls(interval);
  showPlacement(interval);
  showRecentErrors(status.troubles);
  showScrollHints();
}

export function redrawCharts() {
  if (latest) showCharts(latest, nameRateUnit(latest));
}

function makeFigure(name, value, detail, className = "") {
  return make("div", {className}, make("dt", {}, name), make("dd", {}, value, make("small", {}, detail)));
}

function listFigures(interval) {
  const {now} = interval;
  const countRequests = status => status.requests + countFailures(status);
  const figures = [describeThroughput(interval)];
  if (now.cascade) figures.push(describeCascade(interval));
  figures.push(makeFigure("Requests/s", interval.formatRate(countRequests), `${formatNumber(countRequests(now))} in total`));
  figures.push(describeErrors(interval), ...describeLatency(interval));
  if (now.transform_workers.length) figures.push(describeWorkers(interval));
  return figures;
}

function describeThroughput(interval) {
  const planned = Number(getParameter("predicted_rows_per_second"));
  const detail = planned ? `planned capacity ${formatNumber(Number(planned.toPrecision(3)))}` : "";
  const name = nameRateUnit(interval.now).replace(/^./, letter => letter.toUpperCase());
  return makeFigure(name, interval.formatRate(status => status.rows), detail);
}

function describeErrors(interval) {
  const failed = interval.measureIncrease(countFailures);
  const requests = failed + interval.measureIncrease(status => status.requests);
  const share = requests ? `${formatPercent(failed / requests)} of the requests` : "";
  const reasons = Object.entries(interval.now.failed).map(([reason, count]) => {
    return `${reason.replace("_", " ")} ${formatNumber(count)}`;
  });
  const totals = reasons.length ? `since start: ${reasons.join(", ")}` : "none since start";
  const detail = share ? `${share}; ${totals}` : totals;
  return makeFigure("Errors/s", interval.formatRate(countFailures), detail, failed ? "bad" : "");
}

function describeLatency({before, now}) {
  const bounds = now.latency_bounds;
  const earlier = new Map(before?.latency);
  const increases = now.latency.map(([bound, count]) => [bound, count - (earlier.get(bound) ?? 0)]);
  const recent = increases.filter(([, count]) => count > 0);
  const isRecent = before !== null && recent.length > 0;
  const findIndex = bound => bound === null ? bounds.length : bounds.indexOf(bound);
  const buckets = (isRecent ? recent : now.latency).map(([bound, count]) => [findIndex(bound), count]);
  const period = isRecent ? `last ${POLL_SECONDS} s` : "since start";
  return [50, 99].map(percent => {
    return makeFigure(`p${percent} latency`, formatTime(estimateQuantile(buckets, bounds, percent / 100)), period);
  });
}

function describeCascade(interval) {
  const {cascade} = interval.now;
  const recentRows = interval.measureIncrease(status => status.cascade?.rows);
  const recentPredictions = interval.measureIncrease(status => status.cascade?.predictions);
  const members = recentRows ? recentPredictions / recentRows : cascade.predictions / cascade.rows;

  const details = [`of ${cascade.members}`];
  const planned = Number(getParameter("predicted_members_per_row"));
  if (planned) details.push(`planned ${formatNumber(planned)}`);
  if (cascade.audited) {
    const agreement = formatPercent(cascade.agreeing / cascade.audited);
    details.push(`${agreement} agreement with the full ensemble on ${formatNumber(cascade.audited)} audited rows`);
  }
  if (cascade.widened) {
    const widening = Math.round(100 * cascade.widened);
    details.push(`below the target of ${formatPercent(cascade.asked)}, so thresholds are ${widening}% wider`);
  }
  if (cascade.relaxed) details.push(`${formatNumber(cascade.relaxed)} requests used a lower target under load`);
  return makeFigure("Members per row", cascade.rows ? formatNumber(members) : "–", details.join(", "));
}

function describeWorkers(interval) {
  const workers = interval.now.transform_workers;
  const ready = workers.filter(worker => worker.ready).length;
  const cores = interval.formatRate(status => sum(status.transform_workers.map(worker => worker.busy_seconds)));
  return makeFigure("Transform CPU cores", cores, `${ready} of ${workers.length} workers ready`);
}

function showRecentErrors(errors) {
  byId("trouble").hidden = !errors.length;
  byId("trouble").querySelector("ul").replaceChildren(...errors.toReversed().map(error => {
    const time = new Date(error.at * 1000).toLocaleTimeString();
    const remedy = make("small", {}, REMEDIES[error.status] ?? REMEDIES[500]);
    return make("li", {}, `${time} · ${error.status} · ${error.message}`, make("br", {}), remedy);
  }));
}
