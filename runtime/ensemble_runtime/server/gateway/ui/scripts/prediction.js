// Sends the form, and shows the result. A result never stays below inputs that have changed since.

import {byId, make, makeBar, showAnswer, showNotes} from "./dom.js";
import {describeExchange} from "./exchange.js";
import {renderExplanation} from "./explanation.js";
import {getParameter, loadModel, model} from "./model.js";
import {formatTime, product} from "./numbers.js";
import {renderResponse} from "./outputs.js";
import {encodeRecord, RecordForm} from "./record_form.js";
import {fetchDocument, fetchStatus, JSON_HEADERS, readDocument, send} from "./server.js";
import {TensorForm} from "./tensor_form.js";

const PROGRESS_SECONDS = 1;
const MAX_MEMBER_VALUES = 100000;

let form = null;
/** The controller of the latest request. Aborting it also ends the work of the server. */
let latestRequest = null;
/** While a file or a paste is loading: a promise of whether the form will have its values. */
let loading = null;

function clearAnswer() {
  latestRequest?.abort();
  showAnswer();
}

function makeErrorLine(error) {
  return make("p", {className: "bad"}, `✗ ${error.message}`);
}

function showError(error) {
  const isSuperseded = error.name === "AbortError";
  if (!isSuperseded) showAnswer(makeErrorLine(error));
}

function canCompareMembers() {
  const hasSmallOutputs = model.outputs.every(output => Math.abs(product(output.shape)) <= MAX_MEMBER_VALUES);
  return hasSmallOutputs && getParameter("return_members") !== "false";
}

/** Builds the form for the ensemble that serves now. Returns whether it has replaced the form of another one. */
export async function followEnsemble(status) {
  if (model?.signature === status.signature) return false;
  const hadForm = form !== null;
  await loadModel(status);
  form = model.recordKeys ? new RecordForm() : new TensorForm();
  byId("loader").hidden = !form.canLoadFiles;
  byId("loader").querySelector("label").textContent = `Load a ${form.takesImages ? "CSV, JSON or image" : "CSV or JSON"} file:`;
  byId("random").hidden = !form.hasExamples;
  byId("scale").hidden = !form.scalesImages;
  byId("explain").hidden = !getParameter("explanation.columns");
  byId("comparison").hidden = !canCompareMembers();
  // By default, a saved function gets the very request that its clients send.
  byId("members").checked = canCompareMembers() && !getParameter("record_results");
  clearAnswer();
  showNotes(hadForm ? ["The server now has another ensemble, so the form was reset."] : []);
  return hadForm;
}

function listParameters() {
  if (!byId("members").checked) return undefined;
  return {return_members: true, disagreement: getParameter("disagreement") !== "false"};
}

async function showProgress(id, line) {
  // The request may still be queued, or may run on another replica.
  const running = await fetchDocument(`v2/ensemble/progress/${id}`).catch(() => null);
  if (running) line.replaceChildren(makeBar(running.progress, `Running … ${Math.floor(100 * running.progress)}%`));
}

/** Sends the result of `buildRequest`, and shows what `render` makes of the response. */
async function exchange(buildRequest, render) {
  // An Enter right after a paste means the pasted values.
  if (loading && !await loading) return;
  clearAnswer();
  latestRequest = new AbortController();
  const {signal} = latestRequest;
  const line = make("p", {}, "Running …");
  showAnswer(line);
  // Values that were typed for one ensemble must not reach another one.
  if (await followEnsemble(await fetchStatus())) return;

  const request = await buildRequest();
  const timer = request.id && setInterval(() => showProgress(request.id, line), PROGRESS_SECONDS * 1000);
  const started = performance.now();
  const response = await send(request, signal).finally(() => clearInterval(timer));
  const time = make("p", {}, `Response time ${formatTime((performance.now() - started) / 1000)}`);
  signal.throwIfAborted();

  let result;
  try {
    result = [...render(readDocument(response), request, response.text), time];
  } catch (error) {
    result = [makeErrorLine(error)];
  }
  showAnswer(...result, ...describeExchange(request, response));
}

function predict() {
  return exchange(() => form.buildRequest(listParameters()), renderResponse);
}

function explain() {
  const buildRequest = async () => {
    const values = await form.readValues();
    return {path: `${model.v1Path}:explain`, body: encodeRecord(values), headers: JSON_HEADERS, values};
  };
  return exchange(buildRequest, (content, request) => renderExplanation(content.explanations[0], request.values));
}

function loadFile(file) {
  if (!file) return;
  clearAnswer();
  showNotes([]);
  loading = tryLoading(file).finally(() => loading = null);
}

/** A form changes its values only once it has read the whole record. */
async function tryLoading(file) {
  try {
    await form.loadFile(file);
    return true;
  } catch (error) {
    showAnswer(makeErrorLine(error), make("p", {}, "The form has kept its earlier values."));
    return false;
  }
}

function handlePaste(event) {
  const text = event.clipboardData.getData("text");
  if (!form.isPastedRecord(event.target, text)) return;
  event.preventDefault();
  loadFile(new Blob([text]));
}

function handleKey(event) {
  const isPlainEnter = event.key === "Enter" && !event.shiftKey && !event.isComposing;
  if (!isPlainEnter || !event.target.matches("textarea")) return;
  event.preventDefault();
  byId("try").requestSubmit();
}

function handleDrag(event) {
  event.preventDefault();
  byId("try").classList.toggle("over", event.type === "dragover");
  if (event.type !== "drop" || !event.dataTransfer.files.length) return;
  const isOnField = event.target.matches("[type=file]");
  const defaultField = form.canLoadFiles ? byId("file") : document.querySelector("#inputs [type=file]");
  const field = isOnField ? event.target : defaultField;
  field.files = event.dataTransfer.files;
  field.dispatchEvent(new Event("input", {bubbles: true}));
  field.dispatchEvent(new Event("change"));
}

export function connectForm() {
  const element = byId("try");
  element.addEventListener("submit", event => {
    event.preventDefault();
    predict().catch(showError);
  });
  element.addEventListener("input", clearAnswer);
  element.addEventListener("paste", handlePaste);
  element.addEventListener("keydown", handleKey);
  for (const type of ["dragover", "dragleave", "drop"]) element.addEventListener(type, handleDrag);
  for (const id of ["file", "pixels"]) byId(id).addEventListener("change", () => loadFile(byId("file").files[0]));
  byId("explain").addEventListener("click", () => explain().catch(showError));
  byId("random").addEventListener("click", () => {
    clearAnswer();
    showNotes([]);
    form.fillNextExample();
  });
  // The back/forward cache would keep the request running.
  addEventListener("pagehide", () => latestRequest?.abort());
}
