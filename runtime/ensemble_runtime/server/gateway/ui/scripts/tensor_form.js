// The form for an ensemble whose inputs have no named columns. It has a field for each input, and sends V2 tensors.

import {byId, make, showNotes} from "./dom.js";
import {
  checkFileSize, getJsonParameter, getMediaTypes, getOutputSpec, getParameter, isFloat, isText, listDefaultOutputs, model,
} from "./model.js";
import {isMissingValue, normalizeDigits, parseJson, product, range, spellNumber, splitAtSpaces} from "./numbers.js";
import {canBeBinary, JSON_HEADERS, JSON_LENGTH_HEADER} from "./server.js";
import {readFirstRow} from "./uploads.js";

const EXAMPLE_LENGTH = 16;
const MAX_LISTED_COLUMNS = 32;
const MAX_IMAGE_SIDE = 512;  // A larger image would not suit JSON.
const IMAGENET_MEANS = [.485, .456, .406];
const IMAGENET_DEVIATIONS = [.229, .224, .225];
const GRAY_WEIGHTS = [.299, .587, .114];

const getField = index => byId(`input${index}`);
const getColumns = input => getJsonParameter(`columns.${input.name}`, []);
const takesFile = input => getMediaTypes(input).length > 0;
const isScalar = input => input.shape.slice(1).every(size => size === 1);

/** Returns the shape of one example. */
function getSizes(input) {
  const length = Math.min(EXAMPLE_LENGTH, getParameter(`max_length.${input.name}`) ?? EXAMPLE_LENGTH);
  return input.shape.slice(1).map(size => size < 0 ? length : size);
}

function makeFileField(input, index) {
  const id = `input${index}`;
  const label = make("label", {htmlFor: id}, `${input.name}: a file (${getMediaTypes(input).join(", ")})`);
  const field = make("input", {type: "file", id});
  if (model.inputs.length === 1) field.addEventListener("change", () => field.form.requestSubmit());
  return make("div", {className: "row"}, label, field);
}

function makeValuesField(input, index) {
  const id = `input${index}`;
  const size = input.shape.slice(1).map(size => size < 0 ? "any" : size).join(" × ") || "scalar";
  let title = `${input.name}: ${input.datatype}, ${size}`;
  if (isText(input) && !isScalar(input)) title += ", one per line";
  const columns = getColumns(input);
  const more = columns.length > MAX_LISTED_COLUMNS ? ", …" : "";
  if (columns.length) title += ` (${columns.slice(0, MAX_LISTED_COLUMNS).join(", ")}${more})`;
  return make("div", {}, make("label", {htmlFor: id}, title), make("textarea", {id, spellcheck: false}));
}

function setValues(index, values) {
  const isLines = isText(model.inputs[index]);
  getField(index).value = isLines ? values.join("\n") : values.map(value => value ?? "NaN").join(", ");
}

function drawValue(input) {
  if (input.datatype === "BOOL") return Math.random() < .5;
  return isFloat(input) ? Number(Math.random().toFixed(3)) : Math.floor(Math.random() * 100);
}

function drawRow(input, row) {
  const size = product(getSizes(input));
  const examples = getJsonParameter(`examples.${input.name}`, isText(input) ? ["some text"] : []);
  const usesExamples = examples.length > 0 && (isText(input) || getColumns(input).length > 0);
  if (!usesExamples) return range(size).map(() => drawValue(input));
  const first = size * (row % Math.ceil(examples.length / size));
  return range(size).map(position => examples[(first + position) % examples.length]);
}

/** Returns whether so many values fill an input. */
function canHold(input, count) {
  const sizes = input.shape.slice(1);
  const fixedSize = product(sizes.filter(size => size > 0));
  return sizes.includes(-1) ? count % fixedSize === 0 : count === fixedSize;
}

/** Splits a text into its values. A comma separates them, unless it is the decimal comma of a spreadsheet's cell. */
function splitValues(input, text) {
  const list = text.replace(/[[\]]/g, "");
  const hasBrackets = list !== text;
  const hasCells = !hasBrackets && /[;\t]/.test(text);
  if (hasCells) return text.replace(/^\n+|[;\n ]+$/g, "").split(/;\n?|[\t\n]/).map(normalizeDigits);

  const values = normalizeDigits(list).split(/\s*[,;]\s*|\s+/);
  // In JSON, only the mix of commas with and without a space is suspicious.
  const isPlainJson = hasBrackets && (/\[\s*\[/.test(text) || !/\d,?\s+[-+\d]/.test(text));
  const decimals = isFloat(input) && !isPlainJson ? splitAtSpaces(list) : null;
  if (decimals === null || !canHold(input, decimals.length)) return values;
  if (!canHold(input, values.length)) return decimals;
  const doubtful = decimals.find(word => word.includes(","));
  throw new Error(`${input.name}: '${doubtful}' may be one number or two; use a decimal point, or a space after the comma`);
}

/** Returns undefined for anything but a finite number, a boolean or a missing value. */
function parseValue(token) {
  if (isMissingValue(token)) return null;
  if (/^(true|false)$/i.test(token)) return token.toLowerCase() === "true";
  const json = spellNumber(token);
  if (!Number.isFinite(Number(json))) return undefined;
  const wouldRound = /^-?\d+$/.test(json) && !Number.isSafeInteger(Number(json));
  return wouldRound ? JSON.rawJSON(json) : Number(json);
}

function holdsTable(input, index) {
  if (isText(input) || takesFile(input)) return false;
  const text = getField(index).value;
  if (!text.trim().includes("\n")) return false;
  const tokens = splitValues(input, text);
  const hasHeader = tokens.some(token => parseValue(token) === undefined);
  const hasOtherSize = !input.shape.includes(-1, 1) && tokens.length !== product(getSizes(input));
  return hasHeader || hasOtherSize;
}

function readValues(input, text) {
  if (isText(input)) return isScalar(input) ? [text] : text.replace(/\n$/, "").split("\n");
  if (!text.trim()) throw new Error(`${input.name}: enter its values`);
  return splitValues(input, text).map((token, position) => {
    const value = parseValue(token);
    if (value !== undefined) return value;
    throw new Error(`${input.name}: value ${position + 1} is '${token}', expected a finite number`);
  });
}

async function loadTable(file) {
  const row = await readFirstRow(file);
  model.inputs.forEach((input, index) => setValues(index, row.inputs[input.name]));
  showNotes(["Loaded the first row.", ...row.warnings]);
}

const measureDepth = value => Array.isArray(value) ? 1 + measureDepth(value[0]) : 0;
const isObject = value => value?.constructor === Object;

/** Returns the first row of a request or an array, by the names of the inputs. */
function findFirstRow(content) {
  const rows = content?.instances ?? content?.inputs ?? content;
  const first = Array.isArray(rows) ? rows[0] : undefined;
  if (first?.datatype) {
    const sliceRow = tensor => tensor.data.flat(Infinity).slice(0, product(tensor.shape.slice(1)));
    return Object.fromEntries(rows.map(tensor => [tensor.name, sliceRow(tensor)]));
  }
  if (isObject(first)) return first;
  return isObject(rows) ? rows : {[model.inputs[0].name]: rows};
}

function loadJson(text) {
  const row = findFirstRow(parseJson(text));
  const absent = model.inputs.find(input => !(input.name in row));
  if (absent) throw new Error(`the file has no value for the input '${absent.name}'`);
  model.inputs.forEach((input, index) => {
    const value = row[input.name];
    const hasBatchAxis = measureDepth(value) >= input.shape.length;
    setValues(index, [hasBatchAxis ? value[0] : value].flat(Infinity));
  });
  showNotes(["Loaded the first row."]);
}

function scalePixel(byte, channel) {
  const normalized = (byte / 255 - IMAGENET_MEANS[channel]) / IMAGENET_DEVIATIONS[channel];
  return Number([byte / 255, byte, normalized][byId("pixels").selectedIndex].toFixed(4));
}

/** Returns the shape of an image in an input, whose variable dimensions follow the image, and the axis of its height. */
function fitImage(image, input) {
  const shape = getSizes(input);
  if (shape.length !== 3) throw new Error(`${input.name}: the web UI loads images only into inputs with three dimensions`);
  const hasChannelsFirst = [1, 3].includes(shape[0]) || ![1, 3].includes(shape[2]);
  const heightAxis = hasChannelsFirst ? 1 : 0;
  const maxSide = Math.min(MAX_IMAGE_SIDE, getParameter(`max_length.${input.name}`) ?? MAX_IMAGE_SIDE);
  const scale = Math.min(1, maxSide / Math.max(image.height, image.width));
  [image.height, image.width].forEach((size, offset) => {
    const isVariable = input.shape[1 + heightAxis + offset] < 0;
    if (isVariable) shape[heightAxis + offset] = Math.max(1, Math.floor(size * scale));
  });
  return {shape, heightAxis};
}

/** Fills the first input with the pixels of an image, and returns their shape. */
async function loadImage(file) {
  const [input] = model.inputs;
  const image = await createImageBitmap(file);
  const {shape, heightAxis} = fitImage(image, input);
  const [height, width] = shape.slice(heightAxis);
  const pixels = height * width;
  const channels = product(shape) / pixels;
  const context = make("canvas", {width, height}).getContext("2d");
  context.drawImage(image, 0, 0, width, height);
  const rgba = context.getImageData(0, 0, width, height).data;

  const readGray = pixel => GRAY_WEIGHTS.reduce((gray, weight, channel) => gray + weight * rgba[4 * pixel + channel], 0);
  setValues(0, range(pixels * channels).map(position => {
    const pixel = heightAxis ? position % pixels : Math.floor(position / channels);
    const channel = heightAxis ? Math.floor(position / pixels) : position % channels;
    const byte = channels === 1 ? Math.round(readGray(pixel)) : rgba[4 * pixel + channel];
    return isFloat(input) ? scalePixel(byte, channel) : byte;
  }));
  showNotes([`Loaded the image at ${width} × ${height} pixels.`]);
  return shape;
}

/** Returns the file to send, and its picture if the browser can show it. */
async function readUpload(input, index) {
  const [file] = getField(index).files;
  if (!file) throw new Error(`${input.name}: choose a file`);
  checkFileSize(file);
  const photo = file.type.startsWith("image/") ? await createImageBitmap(file).catch(() => null) : null;
  const types = getMediaTypes(input);
  const isAccepted = types.includes(file.type) || types.includes("application/octet-stream");
  if (!photo || isAccepted || !types.includes("image/png")) return {file, photo};

  // The server does not read formats such as WebP.
  const canvas = new OffscreenCanvas(photo.width, photo.height);
  canvas.getContext("2d").drawImage(photo, 0, 0);
  return {file: await canvas.convertToBlob({type: "image/png"}), photo};
}

/** Files and results of variable size travel as binary tensors. */
function listRequestedOutputs() {
  return listDefaultOutputs().map(({name, datatype, shape}) => {
    const isFile = Boolean(getOutputSpec(name).mediaTypes);
    const mayBeLarge = shape.includes(-1, 1) && canBeBinary(datatype);
    return {name, parameters: {binary_data: isFile || mayBeLarge}};
  });
}

export class TensorForm {
  constructor() {
    this.canLoadFiles = !model.inputs.some(takesFile);
    this.hasExamples = !model.inputs.every(takesFile);
    this.takesImages = this.canLoadFiles && model.inputs[0].shape.length === 4;
    this.scalesImages = this.takesImages && isFloat(model.inputs[0]);
    this.imageShape = null;
    const makeField = (input, index) => takesFile(input) ? makeFileField(input, index) : makeValuesField(input, index);
    byId("inputs").replaceChildren(...model.inputs.map(makeField));
    this.exampleIndex = -1;
    this.fillNextExample();
  }

  /** Shows the next row of the examples, or random values for an input without any. */
  fillNextExample() {
    this.exampleIndex++;
    model.inputs.forEach((input, index) => {
      if (!takesFile(input)) setValues(index, drawRow(input, this.exampleIndex));
    });
  }

  async loadFile(file) {
    const takesOneText = model.inputs.length === 1 && isText(model.inputs[0]);
    if (file.type.startsWith("image/")) this.imageShape = await loadImage(file);
    else if (/\.json$/i.test(file.name)) loadJson(await file.text());
    else if (/\.(jsonl|ndjson)$/i.test(file.name)) loadJson((await file.text()).trim().split("\n", 1)[0]);
    else if (takesOneText && !/\.[ct]sv$/i.test(file.name)) setValues(0, [await file.text()]);
    else await loadTable(file);
  }

  /** A pasted table stays in its field until the form is sent. */
  isPastedRecord() {
    return false;
  }

  inferShape(input, count) {
    const sizes = input.shape.slice(1);
    const fixedSizes = sizes.filter(size => size > 0);
    const hasOneVariableSize = fixedSizes.length === sizes.length - 1;
    if (hasOneVariableSize) return sizes.map(size => size < 0 ? Math.ceil(count / product(fixedSizes)) : size);
    const holdsImage = this.imageShape && product(this.imageShape) === count;
    return holdsImage ? this.imageShape : getSizes(input);
  }

  readTensor(input, index) {
    const data = readValues(input, getField(index).value);
    const shape = this.inferShape(input, data.length);
    const expected = product(shape);
    if (data.length !== expected) throw new Error(`${input.name}: got ${data.length} values, expected ${expected}`);
    return {name: input.name, datatype: input.datatype, shape: [1, ...shape], data};
  }

  /** Returns the JSON of each input, by name. */
  async readValues() {
    const tensors = model.inputs.map((input, index) => this.readTensor(input, index));
    return new Map(tensors.map(({name, data}) => [name, JSON.stringify(data)]));
  }

  async buildRequest(parameters) {
    const pasted = model.inputs.findIndex(holdsTable);
    if (pasted >= 0) await loadTable(new Blob([getField(pasted).value]));

    const inputs = [];
    const uploads = [];
    for (const [index, input] of model.inputs.entries()) {
      if (!takesFile(input)) {
        inputs.push(this.readTensor(input, index));
        continue;
      }
      const upload = await readUpload(input, index);
      const label = {binary_data_size: 4 + upload.file.size, filename: upload.file.name};
      inputs.push({name: input.name, datatype: "BYTES", shape: [1], parameters: label});
      uploads.push(upload);
    }
    const path = `${model.v2Path}/infer`;
    if (!getParameter("transforms")) return {path, body: JSON.stringify({inputs, parameters}), headers: JSON_HEADERS};

    const id = Math.random().toString(36).slice(2);
    const json = new Blob([JSON.stringify({inputs, parameters, id, outputs: listRequestedOutputs()})]);
    const files = uploads.map(upload => upload.file);
    const body = new Blob([json, ...files.flatMap(file => [Uint32Array.of(file.size), file])]);
    const photo = uploads.find(upload => upload.photo)?.photo;
    return {path, body, headers: {[JSON_LENGTH_HEADER]: json.size}, id, photo, files};
  }
}
