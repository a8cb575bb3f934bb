// The entry point of the web UI. It connects the page's controls, and polls the server's status.
//
// The browser loads these files as they are, so an edit needs only a restart of the server.
//
//   server.js, model.js                    requests, and what the server says about its ensemble
//   record_form.js, tensor_form.js         the two kinds of form
//   prediction.js, exchange.js             sending the form, and showing the exact request and response
//   outputs.js, pictures.js, explanation.js   drawing results
//   health.js                              whether the status is healthy
//   monitoring.js, charts.js, placement.js    drawing the status
//   dom.js, numbers.js                     helpers

import {byId, showScrollHints} from "./dom.js";
import {redrawCharts, showAge, showOutage, showStatus, POLL_SECONDS} from "./monitoring.js";
import {connectForm, followEnsemble} from "./prediction.js";
import {fetchStatus, storeApiKey, Unauthorized} from "./server.js";

let nextPoll = null;

function setLocked(isLocked) {
  byId("door").hidden = !isLocked;
  byId("inside").hidden = isLocked;
}

async function refresh() {
  const status = await fetchStatus();
  byId("request").hidden = status.is_app;  // A web app has its own clients, and takes no records.
  if (!status.is_app) await followEnsemble(status);
  setLocked(false);
  showStatus(status);
}

function askForKey(error) {
  showOutage(error.message);
  setLocked(true);
  byId("key").focus();
}

/** A background tab polls too, because its title shows the state. */
async function poll() {
  try {
    await refresh();
  } catch (error) {
    if (error instanceof Unauthorized) {
      askForKey(error);
      return;  // Signing in resumes the polling.
    }
    showOutage(`server unreachable: ${error.message}`);
  }
  clearTimeout(nextPoll);  // Signing in twice must not start a second loop.
  nextPoll = setTimeout(poll, POLL_SECONDS * 1000);
}

byId("door").addEventListener("submit", event => {
  event.preventDefault();
  const typed = byId("key").value;
  byId("key").value = "";
  try {
    storeApiKey(typed);
  } catch (error) {
    askForKey(error);
    return;
  }
  poll();
});
addEventListener("resize", () => {
  redrawCharts();
  showScrollHints();
});
connectForm();
setInterval(showAge, 1000);
poll();
