// Has the server parse a file or pasted rows, with the readers of its requests.

import {fetchDocument} from "./server.js";

const MAX_BYTES = 65536;
const LINE_FEED = 10;

/** Returns the complete lines at the start of a file. */
async function readFirstLines(file) {
  const bytes = new Uint8Array(await file.slice(0, MAX_BYTES).arrayBuffer());
  if (file.size <= MAX_BYTES) return bytes;
  const end = bytes.lastIndexOf(LINE_FEED, -2) + 1;
  const hasTwoLines = end > bytes.indexOf(LINE_FEED) + 1;
  if (!hasTwoLines) throw new Error("the file's rows are too long for the web UI; use `ensemblectl predict`");
  const isUtf16 = end % 2 === 1 && bytes[end] === 0;  // Its line feed has a second byte.
  return bytes.subarray(0, isUtf16 ? end + 1 : end);
}

/** Returns the first row of a table as the values of each input. */
export async function readFirstRow(file) {
  return fetchDocument("v2/ensemble/table", await readFirstLines(file), {"Content-Type": "text/csv"});
}

/** Returns the first record of a table, a JSON document or JSON lines. Each value is a JSON text. */
export async function readFirstRecord(file) {
  const isDocument = /\.json$/i.test(file.name ?? "");
  const body = isDocument ? file : await readFirstLines(file);
  return fetchDocument("v2/ensemble/record", body, {"Content-Type": "application/octet-stream"});
}
