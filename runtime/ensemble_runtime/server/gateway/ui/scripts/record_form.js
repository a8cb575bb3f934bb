// The form for an ensemble that takes records. It has a field for each key, and sends it by name to `:predict`.
//
// A field holds a text and a kind, which decides the JSON that is sent. No value passes through a JavaScript number.

import {byId, make, showNotes} from "./dom.js";
import {checkFileSize, getMediaTypes, model} from "./model.js";
import {isMissingValue, spellNumber, splitAtSpaces, THOUSANDS} from "./numbers.js";
import {JSON_HEADERS} from "./server.js";
import {readFirstRecord} from "./uploads.js";

const KINDS = ["number", "text", "boolean", "JSON", "file", "null", "omitted"];
const KINDS_WITHOUT_TEXT = ["file", "null", "omitted"];
const RECORD_FILE = /\.(csv|tsv|json|jsonl|ndjson)$/i;
const SYNTHETIC_NOTE = "These numbers are synthetic, because the server shows no rows of the data. Load a file for realistic ones.";
/** By `ColumnType`. A number is positive, so that it has a logarithm. */
const RANDOM_VALUES = {
  Float: () => (.1 + 9.8 * Math.random()).toFixed(2),
  Integer: () => String(1 + Math.floor(9 * Math.random())),
  Boolean: () => String(Math.random() < .5),
};

class Field {
  /** `key` is an element of `model.recordKeys`, or only has a name. */
  constructor(key) {
    this.name = key.name;
    this.text = make("textarea", {rows: 1, spellcheck: false, name: key.name, ariaLabel: key.name});
    this.file = make("input", {type: "file", ariaLabel: key.name});
    this.kind = make("select", {ariaLabel: `The type of ${key.name}`}, ...KINDS.map(kind => new Option(kind)));
    this.kind.addEventListener("change", () => this.setKind(this.kind.value));
    const title = make("span", {}, `${key.name} `, make("small", {className: "soft"}, key.type ?? ""));
    this.element = make("div", {className: "field"}, title, this.kind, this.text, this.file);
    this.setKind(key.kind ?? "text");
  }

  setKind(kind) {
    this.kind.value = kind;
    this.file.hidden = kind !== "file";
    this.text.hidden = kind === "file";
    this.text.disabled = KINDS_WITHOUT_TEXT.includes(kind);
    this.text.placeholder = {number: "null", boolean: "null", null: "null", omitted: "not sent"}[kind] ?? "";
    if (this.text.disabled) this.text.value = "";
  }

  setFile(file) {
    const transfer = new DataTransfer();
    transfer.items.add(file);
    this.file.files = transfer.files;
  }

  /** Shows a value that is given as JSON. An empty number or boolean already means null. */
  setJson(json) {
    if (json === "null") {
      this.text.value = "";
      if (!["number", "boolean"].includes(this.kind.value)) this.setKind("null");
      return;
    }
    const kind = this.kind.value === "JSON" ? "JSON" : detectKind(json);
    this.setKind(kind);
    this.text.value = kind === "text" ? JSON.parse(json) : json;
  }

  async readJson() {
    const kind = this.kind.value;
    const text = this.text.value;
    if (kind === "null") return "null";
    if (kind === "text") return JSON.stringify(text);
    if (kind === "file") return encodeFile(this.name, this.file.files[0]);
    if (kind === "JSON") rejectDecimalCommas(this.name, text);
    const json = {number: spellNumber, boolean: spellBoolean, JSON: checkJson}[kind](text);
    if (json !== undefined) return json;
    const expected = {number: "a number such as 1234.5", boolean: "true or false", JSON: "JSON"}[kind];
    throw new Error(`column '${this.name}': got '${text.slice(0, 80)}', expected ${expected}; correct it or its type`);
  }
}

function detectKind(json) {
  if (/^[[{]/.test(json)) return "JSON";
  // A text area would turn a carriage return into a line feed.
  if (json.startsWith('"')) return JSON.parse(json).includes("\r") ? "JSON" : "text";
  return ["true", "false"].includes(json) ? "boolean" : "number";
}

function spellBoolean(typed) {
  const text = typed.trim().toLowerCase();
  if (isMissingValue(text)) return "null";
  return new Map([["true", "true"], ["1", "true"], ["false", "false"], ["0", "false"]]).get(text);
}

function checkJson(text) {
  try {
    JSON.parse(text.replace(/\b(NaN|Infinity)\b/g, "0"));  // The server accepts these literals.
  } catch {
    return undefined;
  }
  return text.trim();
}

/** "[6,1, 2,8]" is valid JSON, but its author has meant two numbers. */
function rejectDecimalCommas(name, text) {
  const numbers = splitAtSpaces(text.replace(/^\s*\[|\]\s*$/g, ""));
  if (numbers === null || numbers.length === 1) return;
  throw new Error(`column '${name}': got '${text.slice(0, 80)}', expected JSON with decimal points, such as [6.1, 2.8]`);
}

async function encodeFile(name, file) {
  if (!file) throw new Error(`${name}: choose a file`);
  checkFileSize(file);
  const reader = new FileReader();
  await new Promise((resolve, reject) => {
    reader.onload = resolve;
    reader.onerror = () => reject(reader.error);
    reader.readAsDataURL(file);
  });
  const b64 = reader.result.slice(reader.result.lastIndexOf(",") + 1);
  return JSON.stringify({b64, name: file.name});
}

export class RecordForm {
  constructor() {
    this.canLoadFiles = true;
    this.hasExamples = model.recordKeys.some(key => key.examples.length > 0);
    this.takesImages = model.recordKeys.some(key => key.kind === "file");
    this.exampleIndex = 0;
    this.fillFields(key => key.examples[0]);
  }

  setFields(fields) {
    this.fields = fields;
    byId("inputs").replaceChildren(make("div", {className: "columns"}, ...fields.map(field => field.element)));
  }

  /** `getJson` returns the value of a key that has examples. */
  fillFields(getJson) {
    this.setFields(model.recordKeys.map(key => {
      const field = new Field(key);
      if (key.examples.length) field.setJson(getJson(key));
      return field;
    }));
  }

  /** Shows the next row of the examples, with random values in place of synthetic ones. */
  fillNextExample() {
    this.exampleIndex++;
    this.fillFields(({examples, synthetic}) => {
      const example = examples[this.exampleIndex % examples.length];
      return synthetic ? example.replace(/[^[\], ]+/g, RANDOM_VALUES[synthetic]) : example;
    });
    if (model.recordKeys.some(key => key.synthetic)) showNotes([SYNTHETIC_NOTE]);
  }

  /** Returns the field whose value a chosen file is, or undefined if it holds records. */
  findFileField(file) {
    if (!(file instanceof File)) return undefined;  // It is a pasted text.
    const fields = this.fields.filter(field => field.kind.value === "file");
    const declared = fields.filter(field => getMediaTypes(field).includes(file.type));
    const candidates = declared.length || RECORD_FILE.test(file.name) ? declared : fields;
    return candidates.find(field => !field.file.files.length) ?? candidates[0];
  }

  async loadFile(file) {
    const field = this.findFileField(file);
    if (field) {
      field.setFile(file);
      showNotes([`Loaded ${file.name} as the file of '${field.name}'.`]);
    } else if (file.type.startsWith("image/")) {
      throw new Error(`${file.name}: got an image, expected CSV or JSON, because no key of this ensemble takes a file`);
    } else {
      await this.loadRecord(file);
    }
  }

  /** Shows the first record of a file, with its keys in its order. The ensemble's other keys are not sent. */
  async loadRecord(file) {
    const {record, warnings} = await readFirstRecord(file);
    const keys = new Map(model.recordKeys.map(key => [key.name, key]));
    if (keys.size && !record.some(([name]) => keys.has(name))) {
      throw new Error(`the record has no key of this ensemble, such as '${model.recordKeys[0].name}'`);
    }
    const fields = [];
    for (const [name, json] of record) {
      const key = keys.get(name) ?? {name};
      const field = new Field(key);
      const isFileName = key.kind === "file" && json.startsWith('"');  // The page cannot open a path.
      if (!isFileName) field.setJson(json);
      fields.push(field);
      keys.delete(name);
    }
    for (const key of keys.values()) {
      fields.push(new Field(key.kind === "file" ? key : {...key, kind: "omitted"}));
    }
    this.setFields(fields);
    const absent = [...keys.values()].filter(key => key.kind !== "file" && key.kind !== "omitted");
    const absence = absent.length ? [`It lacks these keys: ${absent.map(key => key.name).join(", ")}.`] : [];
    showNotes(["Loaded the first row.", ...absence, ...warnings]);
  }

  /** Returns whether a text that is pasted into a field is a whole record, and not that field's value. */
  isPastedRecord(element, text) {
    const kind = this.fields.find(field => field.text === element)?.kind.value;
    if (kind === undefined || kind === "JSON") return false;
    if (kind === "text") return this.fields.length > 1 && text.includes("\t");
    const isOneValue = spellNumber(text) !== undefined || THOUSANDS.test(text.trim());
    return !isOneValue && /[,;\t{]|\S\s+\S/.test(text);
  }

  /** Returns the JSON of each value that is sent, by key. */
  async readValues() {
    const values = new Map();
    for (const field of this.fields) {
      if (field.kind.value !== "omitted") values.set(field.name, await field.readJson());
    }
    return values;
  }

  async buildRequest(parameters) {
    const body = encodeRecord(await this.readValues(), parameters);
    const image = this.fields.find(field => field.kind.value === "file")?.file.files[0];
    const photo = image && await createImageBitmap(image).catch(() => null);
    return {path: `${model.v1Path}:predict`, body, headers: JSON_HEADERS, photo, comparesMembers: Boolean(parameters)};
  }
}

/** Returns the body of a V1 request. `values` has the JSON of each key. */
export function encodeRecord(values, parameters) {
  const pairs = [...values].map(([name, json]) => `${JSON.stringify(name)}: ${json}`);
  const options = parameters ? `, "parameters": ${JSON.stringify(parameters)}` : "";
  return `{"instances": [{${pairs.join(", ")}}]${options}}`;
}
