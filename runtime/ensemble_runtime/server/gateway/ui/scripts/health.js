// Judges a status. A server is ready as long as it has its processes, so readiness alone does not make it healthy.
//
// Each check returns a problem, with the level "bad" or "warning" and a text, or else null.

import {estimateQuantile} from "./charts.js";
import {formatCount, formatDuration, formatNumber, sum} from "./numbers.js";

/** A client that has waited this long is worth a warning, even if the ensemble is always that slow. */
const LONG_WAIT_SECONDS = 2;
/** A wait of so many times the usual p99 latency is a hang. */
const HANG_FACTOR = 5;
/** A gateway has a heartbeat each second. */
const BLOCKED_SECONDS = 3;
/** A failure or a restart stays in the state for this long. */
const MEMORY_SECONDS = 60;
const WARNING_SHARE = .01;
const BAD_SHARE = .5;

function estimateUsualLatency({latency, latency_bounds: bounds}) {
  const findIndex = bound => bound === null ? bounds.length : bounds.indexOf(bound);
  return estimateQuantile(latency.map(([bound, count]) => [findIndex(bound), count]), bounds, .99);
}

export function checkWaiting(status) {
  const {requests, oldest_seconds: seconds} = status.waiting;
  if (seconds < LONG_WAIT_SECONDS) return null;
  const isHung = seconds > HANG_FACTOR * (estimateUsualLatency(status) ?? Infinity);
  const text = `${formatCount(requests, "request")} waiting, the oldest for ${formatDuration(seconds)}`;
  return {level: isHung ? "bad" : "warning", text};
}

function checkGateways({blocked_seconds: seconds}) {
  if (seconds < BLOCKED_SECONDS) return null;
  return {level: "bad", text: `a gateway has been blocked for ${formatDuration(seconds)}`};
}

// A canceled request counts, because clients with a short timeout give up on a hang before their wait is long.
const countUnserved = interval => interval.failed - interval.invalid;
const countValid = interval => countUnserved(interval) + sum(interval.latency.map(([, count]) => count));

/** Each interval is judged alone, because the many successes before an outage would hide its few failures. */
function checkFailures({history}) {
  const recent = history.filter(interval => interval.age < MEMORY_SECONDS);
  const shares = recent.filter(countValid).map(interval => countUnserved(interval) / countValid(interval));
  if (!shares.some(share => share >= WARNING_SHARE)) return null;
  const failed = formatNumber(sum(recent.map(countUnserved)));
  const text = `${failed} of ${formatCount(sum(recent.map(countValid)), "request")} failed in the last minute`;
  return {level: shares.at(-1) >= BAD_SHARE ? "bad" : "warning", text};
}

/** `hasRestarted` says whether the page has seen an earlier run of the server. */
export function checkRestarts({latest_restart: restart, uptime}, hasRestarted) {
  if (restart && restart.age < MEMORY_SECONDS) {
    return {level: "warning", text: `a process restarted ${formatDuration(restart.age)} ago`};
  }
  if (hasRestarted && uptime < MEMORY_SECONDS) {
    return {level: "warning", text: `the server restarted ${formatDuration(uptime)} ago`};
  }
  return null;
}

/** Returns the level "good", "warning" or "bad", and a text that names every problem. */
export function judgeHealth(status, hasRestarted) {
  const problems = [
    status.ready ? null : {level: "bad", text: `not ready: ${status.reason}`},
    checkWaiting(status),
    checkGateways(status),
    checkFailures(status),
    checkRestarts(status, hasRestarted),
  ].filter(Boolean);
  if (!problems.length) return {level: "good", text: "ready"};
  const level = problems.some(problem => problem.level === "bad") ? "bad" : "warning";
  return {level, text: problems.map(problem => problem.text).join("; ")};
}
