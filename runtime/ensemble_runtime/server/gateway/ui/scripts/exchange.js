// Shows a response as the server sent it, and its request as a `curl` command.

import {make, makeDownloadLink} from "./dom.js";
import {hasApiKey, resolvePath} from "./server.js";

const MAX_SHOWN_CHARACTERS = 20000;

const quoteForShell = text => `'${text.replaceAll("'", "'\\''")}'`;

function describeResponse({status, text}) {
  const isLong = text.length > MAX_SHOWN_CHARACTERS;
  const body = isLong ? makeDownloadLink(text, "response.json", "response.json") : make("pre", {id: "response"}, text);
  return make("details", {open: true}, make("summary", {}, `Response, with status ${status}`), body);
}

function describeRequest({path, body, headers}) {
  const words = ["curl", quoteForShell(resolvePath(path))];
  for (const [name, value] of Object.entries(headers)) words.push("-H", quoteForShell(`${name}: ${value}`));
  if (hasApiKey()) words.push("-H", '"Authorization: Bearer $ENSEMBLES_KEY"');
  const isInline = typeof body === "string" && body.length <= MAX_SHOWN_CHARACTERS;
  words.push("--data-binary", isInline ? quoteForShell(body) : "@request.bin");

  const details = make("details", {}, make("summary", {}, "Request, as a curl command"));
  details.append(make("pre", {id: "command"}, words.join(" ")));
  if (!isInline) details.append(makeDownloadLink(body, "request.bin", "request.bin"));
  return details;
}

export function describeExchange(request, response) {
  return [describeResponse(response), describeRequest(request)];
}
