// Draws photos, boxes and masks. `outputs.js` describes what a renderer gets and returns.

import {make, makeBar, makeTable} from "./dom.js";
import {getOutputSpec, model} from "./model.js";
import {argmax, formatNumber, formatPercent, product, range} from "./numbers.js";

const MAX_SIDE = 1024;
const MIN_PHOTO_SIDE = 320;
const MAX_LISTED_BOXES = 20;
const MAX_LISTED_CLASSES = 32;
const BOX_VALUES = 6;
const LABEL_HEIGHT = 18;
const LABEL_PADDING = 3;

export const getClassName = (spec, index) => spec.classes[index] ?? `class ${index}`;
const getClassColour = index => `hsl(${index * 137.5} 70% 55%)`;

/** Returns the threshold of the label that is derived from an output. */
export function getThreshold(spec) {
  const specs = model.outputs.map(output => getOutputSpec(output.name));
  return specs.find(label => label.of === spec.name && label.threshold)?.threshold ?? .5;
}

function drawPhoto(photo, maxSide = MAX_SIDE) {
  const side = Math.max(photo.width, photo.height);
  const scale = Math.min(maxSide, Math.max(side, MIN_PHOTO_SIDE)) / side;
  const [width, height] = [photo.width, photo.height].map(size => Math.max(1, Math.round(size * scale)));
  const ariaLabel = `The photo, of ${photo.width} × ${photo.height} pixels`;
  const canvas = make("canvas", {width, height, className: "photo", role: "img", ariaLabel});
  canvas.getContext("2d").drawImage(photo, 0, 0, width, height);
  return canvas;
}

export const drawThumbnail = photo => drawPhoto(photo, MIN_PHOTO_SIDE);

// Boxes

/** Each box is x1, y1, x2, y2, its score and its class. Those with the score 0 are padding. */
function listBoxes(values) {
  const boxes = range(values.length / BOX_VALUES).map(index => {
    const [left, top, right, bottom, score, label] = values.slice(BOX_VALUES * index, BOX_VALUES * (index + 1));
    return {corners: [left, top, right, bottom], score, label};
  });
  return boxes.filter(box => box.score > 0);
}

function drawBoxes(photo, spec, boxes) {
  const canvas = drawPhoto(photo);
  const context = canvas.getContext("2d");
  Object.assign(context, {font: "600 14px system-ui, sans-serif", textBaseline: "middle", lineWidth: 2});
  const scales = [canvas.width / photo.width, canvas.height / photo.height];
  for (const box of boxes.toReversed()) {  // The best box is drawn last.
    const [left, top, right, bottom] = box.corners.map((value, index) => value * scales[index % 2]);
    context.strokeStyle = getClassColour(box.label + 1);
    context.strokeRect(left, top, right - left, bottom - top);

    const text = `${getClassName(spec, box.label)} ${box.score.toFixed(2)}`;
    const textWidth = context.measureText(text).width + 2 * LABEL_PADDING;
    const textLeft = Math.max(0, Math.min(left - 1, canvas.width - textWidth));
    const textTop = Math.max(0, top - LABEL_HEIGHT);
    context.fillStyle = context.strokeStyle;
    context.fillRect(textLeft, textTop, textWidth, LABEL_HEIGHT);
    context.fillStyle = "#000";
    context.fillText(text, textLeft + LABEL_PADDING, textTop + LABEL_HEIGHT / 2);
  }
  return canvas;
}

export function renderBoxes({spec, rows}, photo) {
  const [[, combined], ...members] = rows;
  const boxes = listBoxes(combined);
  const cells = boxes.slice(0, MAX_LISTED_BOXES).map(box => {
    return [getClassName(spec, box.label), makeBar(box.score, formatNumber(box.score)), ...box.corners.map(formatNumber)];
  });
  const nodes = [makeTable(["Class", "Score", "x1", "y1", "x2", "y2"], cells)];
  if (photo) nodes.unshift(drawBoxes(photo, spec, boxes));
  if (boxes.length > MAX_LISTED_BOXES) nodes.push(make("p", {}, `The table shows the best ${MAX_LISTED_BOXES} boxes.`));
  const counts = members.map(([name, values]) => `${name} ${listBoxes(values).length}`);
  if (counts.length) nodes.push(make("p", {}, `Boxes per member: ${counts.join(", ")}.`));
  return [`${boxes.length} ${boxes.length === 1 ? "box" : "boxes"}`, ...nodes];
}

// Masks

/** Returns the best class at each position, and their shape. A photo has millions, so the loop allocates nothing. */
function labelScores(spec, shape, scores) {
  const classAxis = ((spec.axis ?? 0) + shape.length) % shape.length;
  const classes = shape[classAxis];
  const stride = product(shape.slice(classAxis + 1));
  const threshold = getThreshold(spec);
  const sizes = shape.filter((_, axis) => axis !== classAxis);
  const values = new Uint32Array(product(sizes)).map((_, position) => {
    if (classes === 1) return Number(scores[position] > threshold);
    const first = Math.floor(position / stride) * classes * stride + position % stride;
    let best = 0;
    for (let label = 1; label < classes; label++) {
      if (scores[first + label * stride] > scores[first + best * stride]) best = label;
    }
    return best;
  });
  return {values, sizes};
}

/** Stretches a map over a canvas, one run of equal values at a time. The colour null is transparent. */
function drawMap(canvas, values, width, height, getColour) {
  const context = canvas.getContext("2d");
  for (let y = 0; y < canvas.height; y++) {
    const row = Math.floor((y + .5) * height / canvas.height) * width;
    const getValue = x => values[row + Math.floor((x + .5) * width / canvas.width)];
    let start = 0;
    while (start < canvas.width) {
      let end = start + 1;
      while (end < canvas.width && getValue(end) === getValue(start)) end++;
      const colour = getColour(getValue(start));
      if (colour !== null) {
        context.fillStyle = colour;
        context.fillRect(start, y, end - start, 1);
      }
      start = end;
    }
  }
}

function makeLegend(spec, labels, getColour) {
  const counts = new Map();
  for (const label of labels) counts.set(label, (counts.get(label) ?? 0) + 1);
  const commonest = [...counts].sort((first, second) => second[1] - first[1]).slice(0, MAX_LISTED_CLASSES);
  return makeTable(["Class", "Share"], commonest.map(([label, count]) => {
    const swatch = make("span", {className: "swatch"});
    swatch.style.background = getColour(label) ?? "none";
    return [make("span", {}, swatch, getClassName(spec, label)), formatPercent(count / labels.length)];
  }));
}

function makeMapCanvas(width, height) {
  const scale = Math.min(1, MAX_SIDE / Math.max(width, height));
  return make("canvas", {width: Math.ceil(width * scale), height: Math.ceil(height * scale)});
}

export function renderMask({spec, shape, combined, hasScores}, photo) {
  const needsLabels = spec.kind === "Segmentation" && hasScores;
  const {values, sizes} = needsLabels ? labelScores(spec, shape, combined.data) : {values: combined.data, sizes: shape};
  const [width = 1, height = 1, ...outerSizes] = sizes.filter(size => size > 1).reverse();
  const depth = product(outerSizes);
  const slice = Math.floor(depth / 2);
  const plane = values.slice(slice * width * height, (slice + 1) * width * height);
  const notes = depth > 1 ? [make("p", {}, `The picture shows slice ${slice + 1} of ${depth}.`)] : [];

  if (spec.kind === "Uncertainty") {
    const peak = values[argmax(values)];
    const canvas = makeMapCanvas(width, height);
    drawMap(canvas, plane, width, height, value => `hsl(0 0% ${100 * value / (peak || 1)}%)`);
    return [`entropy from 0 (black) to ${formatNumber(peak)} (white)`, canvas, ...notes];
  }

  const isOverlay = depth === 1 && photo?.width === width && photo?.height === height;
  const canvas = isOverlay ? drawPhoto(photo) : makeMapCanvas(width, height);
  if (isOverlay) canvas.getContext("2d").globalAlpha = .55;
  const background = isOverlay ? null : "#000";
  const getColour = label => label ? getClassColour(label) : background;
  drawMap(canvas, plane, width, height, getColour);
  const legend = makeLegend(spec.of ? getOutputSpec(spec.of) : spec, values, getColour);
  return [`mask of ${sizes.join(" × ")}`, canvas, ...notes, legend];
}
