// Draws the throughput, the waiting requests, the errors and the latency of the last five minutes.

import {byId} from "./dom.js";
import {formatNumber, range, sum} from "./numbers.js";

const CHART_SECONDS = 300;
/** The rates of a shorter interval are mostly noise. */
const MIN_RATE_SECONDS = 1;
const MAX_TICKS = 4;
const MARGINS = {left: 44, right: 16, top: 10};
const BOTTOM = 138;
const COMPACT = new Intl.NumberFormat("en", {notation: "compact", maximumSignificantDigits: 3});

/** Returns a quantile in seconds, interpolated as Prometheus does. `buckets` lists each index with its count. */
export function estimateQuantile(buckets, bounds, share) {
  let rank = share * sum(buckets.map(([, count]) => count));
  for (const [index, count] of buckets) {
    const lower = bounds[index - 1] ?? 0;
    const upper = bounds[index] ?? lower;
    if (rank <= count) return lower + (upper - lower) * rank / count;
    rank -= count;
  }
  return null;
}

/** Returns the server's history behind the older part of an earlier one, which a restarted server has lost. */
export function extendHistory(earlier, elapsedSeconds, history) {
  const covered = Math.max(0, ...history.map(interval => interval.age + interval.seconds));
  const aged = earlier.map(interval => ({...interval, age: interval.age + elapsedSeconds}));
  return [...aged.filter(({age}) => age > covered + 1 && age <= CHART_SECONDS), ...history];
}

/** Returns a point for each interval, and one without a value for each outage between them. */
function listPoints(history, getValue) {
  const points = [];
  for (const interval of history) {
    const start = interval.age + interval.seconds;
    const followsGap = points.length > 0 && points.at(-1).age > start + 1;
    if (followsGap) points.push({age: start, value: null});
    points.push({age: interval.age, value: getValue(interval)});
  }
  return points;
}

/** `end` is the label of the right edge. */
export function showCharts(history, bounds, unit, end) {
  const longIntervals = history.filter(interval => interval.seconds >= MIN_RATE_SECONDS);
  const listRates = counter => listPoints(longIntervals, interval => interval[counter] / interval.seconds);
  const listLatencies = share => listPoints(history, ({latency}) => {
    return latency.length ? 1000 * estimateQuantile(latency, bounds, share) : null;
  });
  byId("rate").textContent = `Throughput (${unit})`;
  drawChart(byId("throughput"), unit, end, [listRates("rows")]);
  drawChart(byId("waiting"), "requests", end, [listPoints(history, interval => interval.waiting)]);
  drawChart(byId("errors"), "errors/s", end, [[], listRates("failed")]);
  drawChart(byId("latency"), "ms", end, [listLatencies(.5), listLatencies(.99)]);
}

function addShape(svg, tag, attributes, text = "") {
  const shape = svg.appendChild(document.createElementNS(svg.namespaceURI, tag));
  for (const [name, value] of Object.entries(attributes)) shape.setAttribute(name, value);
  shape.textContent = text;
}

/** Returns round values from 0 to at least the peak. */
function listTicks(peak) {
  if (!peak) return range(MAX_TICKS + 1);
  const power = 10 ** Math.floor(Math.log10(peak / MAX_TICKS));
  const step = [1, 2, 5, 10].map(factor => factor * power).find(size => MAX_TICKS * size >= peak);
  return range(Math.ceil(peak / step) + 1).map(index => index * step);
}

/** A series lists points with an age in seconds. The value null interrupts its line. */
function drawChart(svg, unit, end, series) {
  const peak = Math.max(0, ...series.flat().map(point => point.value ?? 0));
  const ticks = listTicks(peak);
  const right = svg.clientWidth - MARGINS.right;
  const toX = age => right - (right - MARGINS.left) * age / CHART_SECONDS;
  const toY = value => BOTTOM - (BOTTOM - MARGINS.top) * value / ticks.at(-1);
  svg.replaceChildren();
  svg.setAttribute("aria-label", `The last five minutes, with a peak of ${formatNumber(peak)} ${unit}`);

  for (const tick of ticks) {
    addShape(svg, "line", {x1: MARGINS.left, x2: right, y1: toY(tick), y2: toY(tick)});
    addShape(svg, "text", {x: MARGINS.left - 6, y: toY(tick) + 4, "text-anchor": "end"}, COMPACT.format(tick));
  }
  for (const minutes of range(CHART_SECONDS / 60 + 1)) {
    const x = toX(60 * minutes);
    addShape(svg, "line", {x1: x, x2: x, y1: BOTTOM, y2: BOTTOM + 4});
    addShape(svg, "text", {x, y: BOTTOM + 17, "text-anchor": "middle"}, minutes ? `−${minutes} min` : end);
  }
  series.forEach((points, index) => {
    let path = "";
    let isDrawing = false;
    for (const {age, value} of points.filter(point => point.age <= CHART_SECONDS)) {
      if (value !== null) path += `${isDrawing ? "L" : "M"}${toX(age)} ${toY(value)}h0`;
      isDrawing = value !== null;
    }
    addShape(svg, "path", {d: path, class: `series${index}`});
  });
}
