// Draws a response according to the kinds of its outputs. A value is shown exactly, and only a score is rounded.
//
// A renderer gets `rows`: a name and the flat values, for the ensemble and then for each member. It returns a summary
// for the heading, followed by its elements.

import {make, makeBar, makeDownloadLink, makeTable} from "./dom.js";
import {getMediaTypes, getOutputSpec, getParameter, isFloat, isText, listDefaultOutputs, model} from "./model.js";
import {argmax, formatNumber, parseJsonVerbatim, product, range, sum} from "./numbers.js";
import {drawThumbnail, getClassName, getThreshold, renderBoxes, renderMask} from "./pictures.js";

const TOP_CLASSES = 5;
const MAX_CLASSES = 8;
const MAX_VALUES = 32;
const MAX_RESULT_CHARACTERS = 2000;
const CLASS_KINDS = ["MultiClass", "Binary", "MultiLabel"];
const SPREAD_NAMES = {StdDev: "standard deviation", LogVariance: "log variance", LogStdDev: "log standard deviation"};

const isProbability = value => value >= 0 && value <= 1;
const isObject = value => value?.constructor === Object;
const spellValue = value => isObject(value) ? JSON.stringify(value) : String(value);

/** The ensemble's `predictions` describes its members. The user's code may have turned their scores into anything. */
function getPredictions(spec) {
  const runsOwnCode = /\b(Python|Functions)\b/.test(getParameter("transforms")) && getParameter("record_results") !== "rule";
  const isUndeclared = runsOwnCode && spec.kind === undefined;
  return spec.predictions ?? (isUndeclared ? "Values" : getParameter("predictions"));
}

export function renderResponse(content, request, text) {
  const isOwnResult = getParameter("record_results") === "function" && !request.comparesMembers;
  const nodes = isOwnResult ? renderOwnResult(parseJsonVerbatim(text).predictions[0]) : renderTensors(content, request);
  const showsPhoto = nodes.some(node => node.matches("canvas.photo"));
  if (request.photo && !showsPhoto) nodes.unshift(drawThumbnail(request.photo));
  return [...warnOfUnknownCategories(content.parameters?.unknown_categories), ...nodes];
}

// The result of the user's function

function renderOwnResult(result) {
  const hasKeys = isObject(result) && !isFile(result);
  const entries = hasKeys ? Object.entries(result) : [["result", result]];
  return [makeTable(["Key", "Value"], entries.map(([key, value]) => [key, renderOwnValue(value)]))];
}

const isFile = value => typeof value?.b64 === "string";
const decodeBase64 = text => Uint8Array.from(atob(text), character => character.charCodeAt(0));

function renderOwnValue(value) {
  if (isFile(value)) return makeDownloadLink(decodeBase64(value.b64), value.name ?? "result", `Download ${value.name ?? ""}`);
  const json = JSON.stringify(value);
  const isLong = json.length > MAX_RESULT_CHARACTERS;
  return make("code", {}, isLong ? `${json.slice(0, MAX_RESULT_CHARACTERS)} …` : json);
}

// Outputs

/** Returns the only prediction of a V1 response as the tensors of a V2 response. */
function convertPrediction(prediction) {
  const named = isObject(prediction) ? prediction : {[listDefaultOutputs()[0].name]: prediction};
  return Object.entries(named).map(([name, value]) => {
    const shape = [1];
    for (let level = value; Array.isArray(level); level = level[0]) shape.push(level.length);
    const output = model.outputs.find(output => output.name === name.split("@")[0]);
    return {name, shape, datatype: output?.datatype, data: [value].flat(Infinity)};
  });
}

function renderTensors(content, request) {
  const tensors = content.outputs ?? convertPrediction(content.predictions[0]);
  const outputs = listDefaultOutputs().map(({name}) => describeOutput(name, tensors));
  const isScalar = output => output.rows[0][1].length === 1 && !output.spec.mediaTypes && !isDrawn(output);
  const nodes = outputs.filter(output => !isScalar(output)).flatMap(output => renderOutput(output, request));
  const scalars = outputs.filter(isScalar);
  if (scalars.length) nodes.unshift(renderScalars(scalars));

  const signals = tensors.filter(({name, data}) => name.startsWith("disagreement.") && data[0] !== null);
  const formatSignal = ({name, data}) => `${name.split(".")[1].replaceAll("_", " ")} ${formatNumber(data[0])}`;
  if (signals.length) nodes.push(make("p", {}, `disagreement: ${signals.map(formatSignal).join(", ")}`));
  const missing = content.parameters?.members_missing;
  if (missing) nodes.push(make("p", {className: "bad"}, `missing members: ${missing}`));
  return nodes;
}

function describeOutput(name, tensors) {
  const spec = getOutputSpec(name);
  const combined = tensors.find(tensor => tensor.name === name);
  const members = tensors.filter(tensor => tensor.name.startsWith(`${name}@`));
  const rows = [["ensemble", combined.data], ...members.map(tensor => [tensor.name.slice(name.length + 1), tensor.data])];
  const shape = combined.shape.slice(1);
  const rank = shape.filter(size => size > 1).length;
  const hasScores = isFloat(combined) && getPredictions(spec) !== "Values";
  const kind = spec.kind ?? (hasScores && rank === 1 ? "MultiClass" : undefined);
  return {name, spec, combined, rows, shape, rank, hasScores, kind};
}

const hasClasses = ({kind, rank}) => CLASS_KINDS.includes(kind) && rank <= 1;
const isDrawn = output => hasClasses(output) || ["Detection", "Segmentation"].includes(output.kind);

function isMask({spec, kind, rank, combined}) {
  const isMapOfLabels = ["Label", "Uncertainty"].includes(kind) && rank > 1 && !isText(combined);
  const hasSeveralLabels = (spec.of ? getOutputSpec(spec.of) : spec).kind === "MultiLabel";
  return (kind === "Segmentation" || isMapOfLabels) && !hasSeveralLabels;
}

function renderOutput(output, request) {
  const {name, spec, combined, kind} = output;
  if (spec.mediaTypes) return [make("h3", {}, name), linkResultFile(spec, combined.data, request.files)];
  let render = renderValues;
  if (kind === "Detection") render = renderBoxes;
  else if (isMask(output)) render = renderMask;
  else if (hasClasses(output)) render = renderClasses;
  const [summary, ...nodes] = render(output, request.photo);

  // An output keeps the name that it has in the models, although the ensemble converts their logits.
  const isClassifier = kind ? [...CLASS_KINDS, "Segmentation"].includes(kind) : output.hasScores;
  const hasProbabilities = isClassifier && isFloat(combined) && combined.data.every(isProbability);
  const title = hasProbabilities ? name.replace(/logits?/i, "probabilities") : name;
  if (title !== name) nodes.push(make("p", {className: "soft"}, `In the API, this output keeps the models' name for it, "${name}".`));
  return [make("h3", {}, summary ? `${title}: ${summary}` : title), ...nodes];
}

function linkResultFile(spec, bytes, uploads) {
  const [type] = spec.mediaTypes;
  const isLikeInput = model.inputs.some(input => getMediaTypes(input).includes(type));
  const suffix = isLikeInput ? uploads[0].name?.match(/(\.\w+)?\.gz$|\.\w+$/)?.[0] : undefined;
  return makeDownloadLink(bytes, spec.name + (suffix ?? ""), `Download (${type}, ${formatNumber(bytes.length / 1024)} KiB)`);
}

/** `counts` is JSON with the rows by member and column. */
function warnOfUnknownCategories(counts) {
  const byMember = JSON.parse(counts ?? "{}");
  const members = Object.keys(byMember);
  if (!members.length) return [];
  const columns = [...new Set(Object.values(byMember).flatMap(Object.keys))];
  const text = `⚠ Unknown categories in ${columns.join(", ")}: ${members.join(", ")} did not see these values in training.`;
  return [make("p", {className: "bad"}, text)];
}

// Classes

function softmax(logits) {
  const highest = logits[argmax(logits)];
  const powers = logits.map(logit => Math.exp(logit - highest));
  const total = sum(powers);
  return powers.map(power => power / total);
}

/** Returns the rows with a score for each class. A member's logits are converted as the ensemble converts them. */
function listScores({spec, kind, rows}) {
  const [[, combined]] = rows;
  const isSigmoid = kind === "Binary" && combined.length === 1;
  if (isSigmoid) return rows.map(([name, [positive]]) => [name, [1 - positive, positive]]);
  const isConverted = kind === "MultiClass" && combined.every(isProbability);
  return rows.map(([name, values], row) => {
    const isDeclaredLogits = getPredictions(spec) === "Logits" && Math.abs(sum(values) - 1) > 1e-3;
    const hasLogits = isDeclaredLogits || !values.every(isProbability);
    return [name, row > 0 && isConverted && hasLogits ? softmax(values) : values];
  });
}

function findWinners(kind, scores, threshold) {
  if (kind === "MultiLabel") return range(scores.length).filter(index => scores[index] > threshold);
  return [kind === "Binary" ? Number(scores[1] > threshold) : argmax(scores)];
}

function renderClasses(output) {
  const {spec, kind} = output;
  const threshold = getThreshold(spec);
  const hasBars = output.combined.data.every(isProbability);
  const rows = listScores(output);
  const [[, scores]] = rows;
  const isLong = scores.length > MAX_CLASSES;
  let shown = range(scores.length);
  if (isLong) shown = shown.sort((first, second) => scores[second] - scores[first]).slice(0, TOP_CLASSES);

  const renderScore = (score, isWinner) => {
    const tag = isWinner ? "mark" : "span";
    if (!hasBars) return make(tag, {}, String(score));
    return makeBar(score, make(tag, {}, score < .001 ? "<0.001" : formatNumber(score)));
  };
  const cells = rows.map(([name, values]) => {
    const winners = findWinners(kind, values, threshold);
    return [name, ...shown.map(index => renderScore(values[index], winners.includes(index)))];
  });
  const nodes = [makeTable(["", ...shown.map(index => getClassName(spec, index))], cells)];
  if (isLong) nodes.push(make("p", {}, `The table shows the top ${TOP_CLASSES} of ${scores.length} classes.`));

  const winners = findWinners(kind, scores, threshold).slice(0, MAX_VALUES);
  const summary = winners.map(index => `${getClassName(spec, index)} (${formatNumber(scores[index])})`).join(", ");
  return [summary || `no label is above ${threshold}`, ...nodes];
}

// Values

/** Returns one table with a column for each output. */
function renderScalars(outputs) {
  const values = outputs.map(output => new Map(output.rows));
  const names = new Set(values.flatMap(byName => [...byName.keys()]));
  const listCells = name => values.map(byName => byName.has(name) ? spellValue(byName.get(name)[0]) : "");
  return makeTable(["", ...outputs.map(output => output.name)], [...names].map(name => [name, ...listCells(name)]));
}

/** Returns the header of the value at a position among the flat values. */
function nameValue(spec, shape, position) {
  const namesByKind = {
    MeanVariance: ["mean", SPREAD_NAMES[spec.spread] ?? "variance"],
    Quantiles: spec.quantiles?.map(level => `quantile ${level}`),
  };
  const names = namesByKind[spec.kind] ?? spec.classes;
  const namedAxis = ((spec.axis ?? -1) + shape.length) % shape.length;
  const hasNames = names.length === shape[namedAxis];
  const indices = shape.map((size, axis) => Math.floor(position / product(shape.slice(axis + 1))) % size);
  const unnamed = indices.filter((_, axis) => shape[axis] > 1 && !(hasNames && axis === namedAxis));

  const parts = [];
  if (hasNames) parts.push(names[indices[namedAxis]]);
  if (unnamed.length) parts.push(`[${unnamed.join(", ")}]`);
  return parts.join(" ") || "value";
}

function renderValues({spec, shape, rows}) {
  const count = rows[0][1].length;
  const shown = range(Math.min(count, spec.kind === "Embedding" ? MAX_CLASSES : MAX_VALUES));
  const head = ["", ...shown.map(position => nameValue(spec, shape, position))];
  const nodes = [makeTable(head, rows.map(([name, values]) => [name, ...shown.map(position => spellValue(values[position]))]))];
  if (count > shown.length) {
    const limit = `The web UI cannot visualize this output of shape ${shape.join(" × ")}, and lists its first ${shown.length} values.`;
    nodes.push(make("p", {}, `${limit} Use \`ensemblectl predict --save\` to get all of them.`));
  }
  const summaries = {Variance: SPREAD_NAMES[spec.spread] ?? "variance", Embedding: `embedding with ${count} dimensions`};
  return [summaries[spec.kind], ...nodes];
}
