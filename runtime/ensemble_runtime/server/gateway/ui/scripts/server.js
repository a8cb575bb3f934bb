// Sends requests to the server that the page came from.

import {parseJson} from "./numbers.js";

// The page may be behind a path prefix, so the root is derived from this file's address.
const ROOT = new URL("../../../", import.meta.url);
// Ensembles behind one host must not receive each other's API keys.
const KEY_ITEM = `key ${ROOT.pathname}`;
// A server that hangs still accepts connections, so only a timeout shows it.
const TIMEOUT_SECONDS = 5;
const TYPED_ARRAYS = {
  UINT8: Uint8Array,
  INT8: Int8Array,
  UINT16: Uint16Array,
  INT16: Int16Array,
  UINT32: Uint32Array,
  INT32: Int32Array,
  INT64: BigInt64Array,
  FP32: Float32Array,
  FP64: Float64Array,
};
const LENGTH_PREFIX_BYTES = 4;
// The server accepts no other keys, and `fetch` throws for a header with most other characters.
const API_KEY = /^[\x21-\x7e]{1,4096}$/;
// A chat or a word processor adds these around a key.
const KEY_DECORATION = /^[\s\p{Cf}\p{Pi}\p{Pf}„‚]+|[\s\p{Cf}\p{Pi}\p{Pf}]+$/gu;

export const JSON_LENGTH_HEADER = "Inference-Header-Content-Length";
export const JSON_HEADERS = {"Content-Type": "application/json"};

export class Unauthorized extends Error {}

export function storeApiKey(typed) {
  const key = typed.replace(KEY_DECORATION, "");
  if (!API_KEY.test(key)) throw new Error("invalid API key: expected up to 4,096 ASCII characters without spaces");
  sessionStorage.setItem(KEY_ITEM, key);
}

/** The storage outlasts a reload, and an upgrade of the server, so an invalid key in it counts as none. */
const readApiKey = () => sessionStorage.getItem(KEY_ITEM)?.match(API_KEY)?.[0];

export const hasApiKey = () => Boolean(readApiKey());
export const resolvePath = path => new URL(path, ROOT).href;
export const canBeBinary = datatype => datatype in TYPED_ARRAYS;

/** Returns the status and the JSON text of the response, and the binary tensors that follow that text. */
export async function send({path, body, headers}, signal) {
  const key = readApiKey();
  const authorization = key ? {Authorization: `Bearer ${key}`} : {};
  const method = body === undefined ? "GET" : "POST";
  const response = await fetch(resolvePath(path), {method, body, headers: {...headers, ...authorization}, signal});
  if (response.status === 401) throw new Unauthorized(key ? "unknown API key" : "API key required");

  const content = await response.arrayBuffer();
  const jsonBytes = Number(response.headers.get(JSON_LENGTH_HEADER)) || content.byteLength;
  const text = new TextDecoder().decode(content.slice(0, jsonBytes));
  return {status: response.status, text, tensors: content.slice(jsonBytes)};
}

/** Returns the document of a successful response, and throws the error of any other. */
export function readDocument({status, text, tensors}) {
  let content;
  try {
    content = parseJson(text);
  } catch {  // The error page of a proxy is not JSON.
    throw new Error(`unexpected response with HTTP status ${status}`);
  }
  if (status !== 200) throw new Error(content?.error ?? `HTTP status ${status}`);
  if (tensors.byteLength) attachBinaryData(content.outputs, tensors);
  return content;
}

function attachBinaryData(outputs, tensors) {
  let start = 0;
  for (const output of outputs) {
    const size = output.parameters?.binary_data_size;
    if (size === undefined) continue;
    output.data = viewTensor(output.datatype, tensors.slice(start, start + size));
    start += size;
  }
}

function viewTensor(datatype, bytes) {
  if (datatype === "BYTES") return new Uint8Array(bytes, LENGTH_PREFIX_BYTES);  // It holds one file.
  const values = new TYPED_ARRAYS[datatype](bytes);
  if (datatype !== "INT64") return values;
  const isExact = values.every(value => Number.isSafeInteger(Number(value)));
  return isExact ? Float64Array.from(values, Number) : values;
}

/** Returns the document of a route that responds at once. */
export async function fetchDocument(path, body, headers) {
  try {
    return readDocument(await send({path, body, headers}, AbortSignal.timeout(TIMEOUT_SECONDS * 1000)));
  } catch (error) {
    throw error.name === "TimeoutError" ? new Error(`no response within ${TIMEOUT_SECONDS} s`) : error;
  }
}

export const fetchStatus = () => fetchDocument("v2/ensemble/status");
