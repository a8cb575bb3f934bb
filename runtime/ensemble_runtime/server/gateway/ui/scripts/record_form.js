// The form for an ensemble that takes records. It has a field for each key, and sends it by name to `:predict`.
//
// A field holds a text and a kind, which decides the JSON that is sent. No value passes through a JavaScript number.

import {byId, make, showNotes} from "./dom.js";
import {checkFileSize, model} from "./model.js";
import {isMissingValue, normalizeDigits} from "./numbers.js";
import {JSON_HEADERS} from "./server.js";
import {readFirstRecord} from "./uploads.js";

const KINDS = ["number", "text", "boolean", "JSON", "file", "null", "omitted"];
const KINDS_WITHOUT_TEXT = ["file", "null", "omitted"];
const NUMBER = /^([-+]?)(?=[.,]?\d)0*(\d*)(?:[.,](\d*))?(e[-+]?\d+)?$/i;
const THOUSANDS = /^[-+]?[1-9]\d{0,2},\d{3}$/;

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

/** Returns the JSON of a typed number, or undefined if it is none or is ambiguous, as 1,234 is. */
function spellNumber(typed) {
  const text = normalizeDigits(typed);
  if (/^(NaN|-?Infinity)$/.test(text)) return text;
  if (isMissingValue(text)) return "null";
  const match = NUMBER.exec(text);
  if (!match || THOUSANDS.test(text)) return undefined;
  const [, sign, integer, fraction, exponent = ""] = match;
  const decimals = fraction === undefined ? "" : `.${fraction || "0"}`;
  return `${sign.replace("+", "")}${integer || "0"}${decimals}${exponent}`;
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
    this.fillExample(0);
  }

  setFields(fields) {
    this.fields = fields;
    byId("inputs").replaceChildren(make("div", {className: "columns"}, ...fields.map(field => field.element)));
  }

  /** The same `share`, from 0 to 1, selects the same example for every key. */
  fillExample(share) {
    this.setFields(model.recordKeys.map(key => {
      const field = new Field(key);
      if (key.examples.length) field.setJson(key.examples[Math.floor(share * key.examples.length)]);
      return field;
    }));
  }

  /** Shows the first record of a file, with its keys in its order. The ensemble's other keys are not sent. */
  async loadFile(file) {
    this.setFields(model.recordKeys.map(key => new Field(key)));  // After an error, old values must not remain.
    const {record, warnings} = await readFirstRecord(file);
    const keys = new Map(model.recordKeys.map(key => [key.name, key]));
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
    return {path: `${model.v1Path}:predict`, body, headers: JSON_HEADERS, photo};
  }
}

/** Returns the body of a V1 request. `values` has the JSON of each key. */
export function encodeRecord(values, parameters) {
  const pairs = [...values].map(([name, json]) => `${JSON.stringify(name)}: ${json}`);
  const options = parameters ? `, "parameters": ${JSON.stringify(parameters)}` : "";
  return `{"instances": [{${pairs.join(", ")}}]${options}}`;
}
