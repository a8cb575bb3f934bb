// What the server says about its ensemble: inputs, outputs, and the parameters of its model configuration.

import {fetchDocument} from "./server.js";

/** The ensemble that the form was built for. */
export let model = null;

export async function loadModel(status) {
  const name = encodeURIComponent(status.model);
  const paths = [`v2/models/${name}`, `v2/models/${name}/config`, "v2/ensemble/record"];
  const [metadata, config, record] = await Promise.all(paths.map(path => fetchDocument(path)));
  model = {
    ...metadata,
    signature: status.signature,
    parameters: config.parameters,
    recordKeys: record.keys,
    v1Path: `v1/models/${name}`,
    v2Path: `v2/models/${name}`,
  };
}

// The page of a web app loads no model.
export const getParameter = name => model?.parameters[name]?.string_value;
export const getJsonParameter = (name, fallback) => JSON.parse(getParameter(name) ?? "null") ?? fallback;

/** Returns the description of an output in the manifest. */
export function getOutputSpec(name) {
  return {classes: getJsonParameter(`classes.${name}`, []), ...getJsonParameter(`output.${name}`, {})};
}

export const listDefaultOutputs = () => model.outputs.filter(({name}) => !getOutputSpec(name).onRequest);
export const getMediaTypes = input => getJsonParameter(`media_types.${input.name}`, []);
export const isText = tensor => tensor.datatype === "BYTES";
export const isFloat = tensor => /^B?F/.test(tensor.datatype);

export function checkFileSize(file) {
  const limit = Number(getParameter("max_body_bytes"));
  if (file.size > limit) throw new Error(`${file.name} is larger than ${limit / 2 ** 20} MiB (serving.maxBodyMib)`);
}
