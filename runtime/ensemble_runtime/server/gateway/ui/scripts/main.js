// The entry point of the web UI. It connects the page's controls, and polls the server's status.
//
// The browser loads these files as they are, so an edit needs only a restart of the server.
//
//   server.js, model.js                    requests, and what the server says about its ensemble
//   record_form.js, tensor_form.js         the two kinds of form
//   prediction.js, exchange.js             sending the form, and showing the exact request and response
//   outputs.js, pictures.js, explanation.js   drawing results
//   monitoring.js, charts.js, placement.js    drawing the status
//   dom.js, numbers.js                     helpers

import {byId, showScrollHints} from "./dom.js";
import {redrawCharts, showAge, showStatus, showUnreachable, showState, POLL_SECONDS} from "./monitoring.js";
import {connectForm, followEnsemble} from "./prediction.js";
import {fetchStatus, storeApiKey, Unauthorized} from "./server.js";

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

async function poll() {
  try {
    if (!document.hidden) await refresh();
  } catch (error) {
    if (error instanceof Unauthorized) {
      showState(error.message, false);
      setLocked(true);
      byId("key").focus();
      return;  // Signing in resumes the polling.
    }
    showUnreachable(error);
  }
  setTimeout(poll, POLL_SECONDS * 1000);
}

byId("door").addEventListener("submit", event => {
  event.preventDefault();
  storeApiKey(byId("key").value.trim());
  byId("key").value = "";
  poll();
});
addEventListener("resize", () => {
  redrawCharts();
  showScrollHints();
});
connectForm();
setInterval(showAge, 1000);
poll();
