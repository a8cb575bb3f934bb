// Shows where the models run: the calls of a saved function on each path, or else the allocation matrix.

import {byId, make, makeBar, updateTable} from "./dom.js";
import {formatNumber, formatPercent, sum} from "./numbers.js";

const MAX_LISTED_COLUMNS = 8;
/** By the labels of `config.call_outcomes`. */
const PATHS = {
  engine: "engine",
  cell: "planned cell",
  sample: "own method, to check the engine",
  loading: "own method, while the engine loads",
  no_engine: "own method: it has no engine",
  slower: "own method: the engine is slower",
  switched_off: "own method: the engine has differed",
  model_changed: "own method: the program has changed the model",
  arguments: "own method: the engine takes other arguments",
  domain: "own method: values outside the engine's domain",
  failed: "own method: the engine has failed",
};

export function showCalls(interval) {
  const {calls} = interval.now;
  const rows = [];
  for (const [member, counts] of Object.entries(calls)) {
    const total = sum(Object.values(counts));
    if (!total) rows.push([member, "not called yet", "", ""]);
    for (const [label, count] of Object.entries(counts)) {
      if (!count) continue;
      const rate = interval.formatRate(status => status.calls[member]?.[label]);
      const share = makeBar(count / total, `${formatNumber(count)} (${formatPercent(count / total)})`);
      rows.push([member, PATHS[label] ?? label, rate, share]);
    }
  }
  byId("calls").hidden = !rows.length;
  updateTable(byId("paths"), ["Model", "Path", "Calls/s", "Calls since start"], rows);
}

function findCell(status, device, member) {
  const cell = status.cells.find(cell => cell[0] === device && cell[1] === member);
  if (!cell) return undefined;
  const [, , batchSize, state, rows, busySeconds, errors, restarts, engines, demotedEngines] = cell;
  return {batchSize, state, rows, busySeconds, errors, restarts, engines, demotedEngines};
}

// Without its framework, the name of an engine is short enough for twelve members to fit on a desktop screen.
const shortenEngine = name => name.split(".").at(-1);

function describeCell(interval, device, member) {
  const cell = findCell(interval.now, device, member);
  if (!cell) return "";
  const busySeconds = interval.measureIncrease(status => findCell(status, device, member)?.busySeconds);
  const busy = Math.min(1, busySeconds / interval.seconds);
  const rate = interval.formatRate(status => findCell(status, device, member)?.rows);

  const lines = cell.state === "Ready" ? [`${Math.round(100 * busy)}% busy`, `${rate} rows/s`] : [cell.state];
  lines.push(`batch size ${cell.batchSize}`, ...cell.engines.map(shortenEngine));
  if (cell.demotedEngines.length) lines.push("⚠ demoted:", ...cell.demotedEngines.map(shortenEngine));
  if (cell.errors) lines.push(`${formatNumber(cell.errors)} failed batches`);
  if (cell.restarts) lines.push(`restarts: ${cell.restarts}`);
  return makeBar(busy, lines.join("\n"));
}

function describeAgreement([rows, total, isClassifier] = []) {
  if (!rows) return "–";
  if (isClassifier) return `${formatPercent(total / rows)} of ${formatNumber(rows)} rows`;
  return `mean distance ${formatNumber(total / rows)}`;
}

function describeUnknownCategories(status, member) {
  const counts = status.unknown_categories.filter(([name]) => name === member).slice(0, MAX_LISTED_COLUMNS);
  return make("span", {}, counts.map(([, column, rows]) => `${column} ${formatNumber(rows)}`).join("\n") || "0");
}

export function showPlacement(interval) {
  const {now} = interval;
  // A worker that computes its calls itself uses no cell, so their rates would read 0.
  byId("placement").hidden = now.calls_in_process;
  const devices = [...new Set(now.cells.map(cell => cell[0]))];
  const members = [...new Set(now.cells.map(cell => cell[1]))];
  const makeRow = (name, describe) => [name, ...members.map(describe)];

  const rows = devices.map(device => makeRow(device, member => describeCell(interval, device, member)));
  rows.push(makeRow("Queued rows", member => formatNumber(now.queues[member] ?? 0)));
  rows.push(makeRow("Agreement with the ensemble", member => describeAgreement(now.members[member])));
  rows.push(makeRow("Missing from responses", member => formatNumber(now.missing[member] ?? 0)));
  if (now.unknown_categories.length) {
    rows.push(makeRow("Rows with unknown categories", member => describeUnknownCategories(now, member)));
  }
  updateTable(byId("matrix"), ["Device", ...members], rows);
}
