// Shows the server's state and traffic. During an outage only the charts and the errors remain, marked as old.

import {estimateQuantile, extendHistory, showCharts} from "./charts.js";
import {byId, make, showScrollHints, updateTable} from "./dom.js";
import {checkRestarts, checkWaiting, judgeHealth} from "./health.js";
import {getParameter} from "./model.js";
import {formatDuration, formatNumber, formatPercent, formatTime, sum} from "./numbers.js";
import {showCalls, showPlacement} from "./placement.js";

export const POLL_SECONDS = 2;
const OVERDUE_SECONDS = 2 * POLL_SECONDS;
const LATENCY_SECONDS = 10;
const SYMBOLS = {good: "✓", warning: "⚠", bad: "✗"};
const REMEDIES = {
  429: "A client has more requests in flight than serving.apiKeys.maxRequests.",
  500: "See the server log, under the request ID.",
  503: "Retry later. If the error persists, add devices or replicas.",
  504: "If the throughput has stopped, a function or a model hangs. Otherwise add devices, or raise serving.timeoutMs.",
};

/** The latest status, and when it arrived. It is old during an outage. */
let latest = null;
let receivedAt = null;
let isOld = false;
let hasRestarted = false;
let chartedHistory = [];

const measureAge = () => (Date.now() - receivedAt) / 1000;
const formatClock = milliseconds => new Date(milliseconds).toLocaleTimeString();
const countFailures = status => sum(Object.values(status.failed));
// With transforms, the server counts items and not rows.
const nameRateUnit = status => status.transform_workers.length ? "items/s" : "rows/s";

/** The change of the counters between two polls. Without an earlier poll, no rate is known. */
class Interval {
  constructor(before, now, seconds) {
    this.before = before?.run === now.run ? before : null;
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

/** The title repeats the state, because it is all that a background tab shows. */
function showState({level, text}) {
  const state = `${SYMBOLS[level]} ${text}`;
  const name = byId("name").textContent;
  byId("state").textContent = state;
  byId("state").className = level;
  document.title = level === "good" ? name : `${state} · ${name}`;
}

export function showAge() {
  if (latest === null) return;
  const age = measureAge();
  byId("age").textContent = `The last data arrived ${formatDuration(age)} ago.`;
  byId("outage").textContent = `Old data: the charts end at ${formatClock(receivedAt)}, ${formatDuration(age)} ago.`;
  const looksHealthy = byId("state").className === "good";
  if (looksHealthy && age > OVERDUE_SECONDS) showState({level: "warning", text: "the server is slow to respond"});
}

function setOld(value) {
  isOld = value;
  byId("monitoring").classList.toggle("old", isOld);
  byId("outage").hidden = !isOld;
  showAge();
  redrawCharts();
}

/** Shows why no new data arrives. */
export function showOutage(text) {
  showState({level: "bad", text});
  setOld(true);
}

export function showStatus(status) {
  const interval = new Interval(isOld ? null : latest, status, measureAge());
  const isSameEnsemble = latest?.signature === status.signature;
  hasRestarted = isSameEnsemble && (hasRestarted || latest.run !== status.run);
  chartedHistory = extendHistory(isSameEnsemble ? chartedHistory : [], measureAge(), status.history);
  latest = status;
  receivedAt = Date.now();  // `performance.now` stands still while a laptop sleeps.

  byId("name").textContent = status.model;
  showState(judgeHealth(status, hasRestarted));
  byId("monitoring").hidden = false;
  setOld(false);
  byId("figures").replaceChildren(...listFigures(interval));
  showRecentErrors(status.troubles);
  showCalls(interval);
  showPlacement(interval);
  showScrollHints();
}

export function redrawCharts() {
  if (latest === null) return;
  showCharts(chartedHistory, latest.latency_bounds, nameRateUnit(latest), isOld ? "end" : "now");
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
  figures.push(describeWaiting(now), describeErrors(interval), ...describeLatency(now), describeRestarts(now));
  if (now.transform_workers.length) figures.push(describeWorkers(interval));
  return figures;
}

function describeThroughput(interval) {
  const planned = Number(getParameter("predicted_rows_per_second"));
  const detail = planned ? `planned capacity ${formatNumber(Number(planned.toPrecision(3)))}` : "";
  const name = nameRateUnit(interval.now).replace(/^./, letter => letter.toUpperCase());
  return makeFigure(name, interval.formatRate(status => status.rows), detail);
}

function describeWaiting(status) {
  const {requests, oldest_seconds: seconds} = status.waiting;
  const detail = requests ? `the oldest for ${formatTime(seconds)}` : "";
  return makeFigure("Waiting requests", formatNumber(requests), detail, checkWaiting(status)?.level);
}

function describeRestarts(status) {
  const {latest_restart: restart} = status;
  const details = [`uptime ${formatDuration(status.uptime)}`];
  if (restart) details.unshift(`${formatDuration(restart.age)} ago, ${restart.cause}`);
  const problem = checkRestarts(status, hasRestarted);
  return makeFigure("Process restarts", formatNumber(status.restarts), details.join("; "), problem?.level);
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

/** Only a request that ends has a latency, so the fast ones from before a long wait must not stand for the present. */
function describeLatency(status) {
  const problem = checkWaiting(status);
  const maxStartAge = problem ? status.waiting.oldest_seconds : Infinity;
  const recent = status.history.filter(({age, seconds}) => age < LATENCY_SECONDS && age + seconds <= maxStartAge);
  const buckets = recent.flatMap(interval => interval.latency).sort(([first], [second]) => first - second);
  const counts = Map.groupBy(buckets, ([index]) => index);
  const merged = [...counts].map(([index, pairs]) => [index, sum(pairs.map(([, count]) => count))]);

  const period = `last ${formatDuration(sum(recent.map(interval => interval.seconds)))}`;
  let detail = merged.length ? period : "no recent successes";
  if (problem) detail = merged.length ? `${period}, without the waiting requests` : "the requests are still waiting";
  return [50, 99].map(percent => {
    const latency = estimateQuantile(merged, status.latency_bounds, percent / 100);
    return makeFigure(`p${percent} latency`, formatTime(latency), detail, problem?.level);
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
  const rows = errors.toReversed().map(error => {
    const requestId = error.request_id ? make("code", {}, error.request_id) : "none sent";
    return [formatClock(error.at * 1000), String(error.status), make("code", {}, error.route), requestId, error.message];
  });
  // Replacing the rows would clear the selection of an ID that the user is about to copy.
  const content = JSON.stringify(errors);
  if (byId("failures").dataset.content === content) return;
  byId("failures").dataset.content = content;
  updateTable(byId("failures"), ["Time", "Status", "Route", "Request ID", "Message"], rows);
  const statuses = [...new Set(errors.map(error => error.status))].sort();
  byId("remedies").replaceChildren(...statuses.map(status => make("p", {}, `${status}: ${REMEDIES[status] ?? REMEDIES[500]}`)));
}
