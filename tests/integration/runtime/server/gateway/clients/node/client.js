// Streams copies of a serialized ModelInferRequest with @grpc/grpc-js, and writes the length-prefixed responses to
// stdout. Usage: node client.js ADDRESS REQUEST_FILE COUNT WINDOW_BYTES KEEPALIVE_MS; a window of 0 is the default.
const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const grpc = require("@grpc/grpc-js");

const ID_TAG = 0x1a; // field 3 of ModelInferRequest
const [address, file, count, window, keepalive] = process.argv.slice(2);
const request = readFileSync(file);
const options = { "grpc.keepalive_time_ms": Number(keepalive) };
if (Number(window)) options["grpc-node.flow_control_window"] = Number(window);
const client = new grpc.Client(address, grpc.credentials.createInsecure(), options);
const raw = (buffer) => buffer;
const stream = client.makeBidiStreamRequest("/inference.GRPCInferenceService/ModelStreamInfer", raw, raw);

stream.on("data", (response) => {
  const length = Buffer.alloc(4);
  length.writeUInt32BE(response.length);
  process.stdout.write(Buffer.concat([length, response]));
});
stream.on("end", () => client.close());

(async () => {
  for (let i = 0; i < Number(count); i++) {
    const id = Buffer.from(String(i));
    if (!stream.write(Buffer.concat([request, Buffer.from([ID_TAG, id.length]), id]))) await once(stream, "drain");
  }
  stream.end();
})();
