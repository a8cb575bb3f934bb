"""Builds the OpenAPI document of one ensemble, with its tensors, its columns and example requests."""

from __future__ import annotations

from importlib.metadata import version
from typing import Any

from ensemble_runtime.config import ColumnType, Datatype, RuntimeConfig, TensorSpec
from ensemble_runtime.config.example_requests import (
    build_v1_example,
    build_v2_example,
    can_build_example,
    has_named_columns,
    list_column_types,
)
from ensemble_runtime.config.labels import LABEL_PARAMETER, list_labels, list_optional_labels
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.config.transforms.spec import can_return_members
from ensemble_runtime.models.combine.disagreement import SIGNALS
from ensemble_runtime.server.gateway.protocol.layouts import INVOCATIONS_PATH
from ensemble_runtime.server.gateway.protocol.v1 import BASE64_KEY

Document = dict[str, Any]
_GET_ENDPOINTS: dict[str, tuple[str, str]] = {
    "/v2": ("Server", "the server's name, version and extensions"),
    "/v2/health/live": ("Health", "liveness"),
    "/v2/health/ready": ("Health", "readiness"),
    "/v2/models": ("Ensemble", "the ensemble's name"),
    "/v2/models/{model}": ("Ensemble", "the inputs and outputs"),
    "/v2/models/{model}/ready": ("Health", "the ensemble's readiness"),
    "/v2/models/{model}/config": ("Ensemble", "the model configuration in Triton's format"),
    "/v2/models/{model}/stats": ("Ensemble", "the statistics in Triton's format"),
    "/v2/ensemble/devices": ("Ensemble", "the devices that members run on"),
    "/v2/ensemble/load": ("Ensemble", "the request counters for autoscaling"),
    "/ping": ("MLflow", "readiness"),
    "/v1/models": ("V1", "the ensemble's name"),
    "/v1/models/{model}": ("V1", "the ensemble's readiness"),
}
_MAX_EXAMPLE_VALUES = 4096
"""The examples are omitted if an input has more elements per row."""
_JSON_TYPES = {
    ColumnType.FLOAT: ("number",),
    ColumnType.INTEGER: ("integer",),
    ColumnType.BOOLEAN: ("boolean",),
    ColumnType.CATEGORY: ("number", "boolean"),
}
"""The JSON types of a column. In a BYTES input, every column also accepts strings."""
_PARAMETERS: Document = {"type": "object", "description": "See docs/reference/inference-api.md."}


def openapi_document(config: RuntimeConfig) -> Document:
    """Return the OpenAPI 3.1 document with this ensemble's tensors."""
    paths: Document = {
        path.format(model=config.model_name): {"get": _operation(tag, f"Returns {summary}.")}
        for path, (tag, summary) in _GET_ENDPOINTS.items()
    }
    infer = _operation("Inference", "Runs inference.") | {"requestBody": _request_body(config)}
    infer["responses"]["200"] = _response_object("The prediction.", {"$ref": "#/components/schemas/Answer"})
    paths[f"/v2/models/{config.model_name}/infer"] = {"post": infer}
    if config.transforms:
        paths["/v2/ensemble/progress/{id}"] = {"get": _describe_progress_operation()}
    predict = _operation("V1", "Runs inference.") | {"requestBody": _describe_v1_body(config)}
    predict["responses"]["200"] = _response_object("The prediction.", {"$ref": "#/components/schemas/V1Response"})
    paths[f"/v1/models/{config.model_name}:predict"] = {"post": predict}
    paths[INVOCATIONS_PATH] = {"post": _describe_mlflow_operation(config)}
    if config.explanation is not None:
        explain = _operation("V1", "Returns the Shapley values of each record's result.")
        explain["requestBody"] = _describe_v1_body(config)
        paths[f"/v1/models/{config.model_name}:explain"] = {"post": explain}
    document: Document = {
        "openapi": "3.1.0",
        "info": {"title": config.name, "version": config.version, "summary": f"ensemblectl {version('ensemblectl')}"},
        "paths": paths,
        "components": {"schemas": _schemas(config) | _describe_v1_schemas(config)},
    }
    if config.serving.api_keys is not None:
        document["components"]["securitySchemes"] = {"key": {"type": "http", "scheme": "bearer"}}
        document["security"] = [{"key": []}]
    return document


def _operation(tag: str, summary: str) -> Document:
    error = _response_object("The error.", {"$ref": "#/components/schemas/Error"})
    return {
        "tags": [tag],
        "summary": summary,
        "responses": {"200": _response_object("Success.", {}), "default": error},
    }


def _describe_mlflow_operation(config: RuntimeConfig) -> Document:
    body = _describe_v1_body(config)
    body["content"]["text/csv"] = {}
    summary = "Runs inference. `dataframe_records`, `dataframe_split` or `inputs` may replace `instances`."
    return _operation("MLflow", summary) | {"requestBody": body}


def _describe_progress_operation() -> Document:
    operation = _operation("Inference", "Returns the finished fraction of a running request.")
    return operation | {"parameters": [{"name": "id", "in": "path", "required": True, "schema": {"type": "string"}}]}


def _response_object(description: str, schema: Document) -> Document:
    return {"description": description, "content": {"application/json": {"schema": schema}}}


def _request_body(config: RuntimeConfig) -> Document:
    content: Document = {"schema": {"$ref": "#/components/schemas/Request"}}
    if can_build_example(config, _MAX_EXAMPLE_VALUES):
        content["example"] = build_v2_example(config)
    inputs = config.request_signature.inputs
    file_types = inputs[0].media_types if len(inputs) == 1 else None
    files: Document = {media_type: {} for media_type in file_types or ()}
    return {"required": True, "content": files | {"application/json": content}}


def _describe_v1_body(config: RuntimeConfig) -> Document:
    content: Document = {"schema": {"$ref": "#/components/schemas/V1Request"}}
    if can_build_example(config, _MAX_EXAMPLE_VALUES):
        content["example"] = build_v1_example(config)
    return {"required": True, "content": {"application/json": content}}


def _describe_request_parameters(config: RuntimeConfig) -> Document:
    names = ", ".join(f"`{label.name}`" for label in list_labels(config))
    if not names:
        return _PARAMETERS
    return _PARAMETERS | {"properties": {LABEL_PARAMETER: {"type": "boolean", "description": f"Also returns {names}."}}}


def _describe_v1_schemas(config: RuntimeConfig) -> Document:
    inputs = config.request_signature.inputs
    rows: list[Document] = [{"$ref": "#/components/schemas/Record"}]
    if len(inputs) == 1:
        rows.append(_describe_row(inputs[0]))
    instances = {"type": "array", "minItems": 1, "items": {"anyOf": rows}}
    outputs = [*config.request_signature.outputs, *list_optional_labels(config)]
    by_name = {"type": "object", "properties": {spec.name: _describe_row(spec) for spec in outputs}}
    predictions = {
        "type": "array",
        "description": "One entry for each instance. A single output has no name.",
        "items": {"anyOf": [by_name, *(_describe_row(spec) for spec in outputs)]},
    }
    return {
        "Record": _describe_record(config),
        "V1Request": {
            "type": "object",
            "required": ["instances"],
            "properties": {"instances": instances, "parameters": _describe_request_parameters(config)},
        },
        "V1Response": {"type": "object", "properties": {"predictions": predictions, "parameters": _PARAMETERS}},
    }


def _describe_record(config: RuntimeConfig) -> Document:
    """Return the schema of a V1 instance, which has a key for each column, and for each input without columns."""
    properties: Document = {}
    for spec in config.request_signature.inputs:
        if not has_named_columns(spec):
            properties[spec.name] = _describe_row(spec)
            continue
        for name, column_type in zip(spec.columns or (), list_column_types(spec), strict=True):
            properties[name] = _describe_row(spec) if spec.is_json else _describe_column(column_type, spec)
    required = [name for name in properties if name not in (config.serving.optional_columns or ())]
    return {"type": "object", "required": required, "properties": properties}


def _describe_column(column_type: ColumnType, spec: TensorSpec) -> Document:
    types = list(_JSON_TYPES.get(column_type, ()))
    if spec.text:
        types.append("string")
    if _accepts_null(spec):
        types.append("null")
    schema: Document = {"type": types, "description": column_type.value}
    if column_type is ColumnType.DATE:
        schema["format"] = "date"
    if column_type is ColumnType.TIMESTAMP:  # the format `date-time` would require a UTC offset
        schema["description"] = "Timestamp in ISO 8601"
    return schema


def _describe_row(spec: TensorSpec) -> Document:
    """Return the schema of one row of a tensor in the V1 protocol: a nested array, a scalar or a file."""
    if isinstance(spec, ItemSpec) and spec.is_json:
        return {"description": "Any JSON value."}
    schema: Document = {"type": _list_element_types(spec)}
    for size in reversed(spec.shape):
        bounds = {"maxItems": spec.max_length} if size == -1 else {"minItems": size, "maxItems": size}
        schema = {"type": "array", "items": schema, **bounds}
    if isinstance(spec, ItemSpec) and spec.media_types:
        file = {"type": "object", "required": [BASE64_KEY], "properties": {BASE64_KEY: {"type": "string"}}}
        schema = {"anyOf": [file, schema]}
    return schema | _describe_entries(spec)


def _describe_entries(spec: TensorSpec) -> Document:
    """Return a description that names the columns or the classes of a tensor, if it has any."""
    if spec.columns:
        pairs = zip(spec.columns, list_column_types(spec), strict=True)
        columns = ", ".join(f"`{name}` ({column_type})" for name, column_type in pairs)
        return {"description": f"The columns are {columns}."}
    if spec.classes:
        classes = ", ".join(f"`{name}`" for name in spec.classes)
        return {"description": f"The classes are {classes}."}
    return {}


def _list_element_types(spec: TensorSpec) -> list[str]:
    number_type = "number" if spec.datatype.fractions else "integer"
    element_type = {Datatype.BOOL: "boolean", Datatype.BYTES: "string"}.get(spec.datatype, number_type)
    return [element_type, "null"] if _accepts_null(spec) else [element_type]


def _accepts_null(spec: TensorSpec) -> bool:
    return spec.datatype.fractions or (spec.text and spec.column_types is not None)


def _schemas(config: RuntimeConfig) -> Document:
    signature = config.request_signature
    input_schemas = [_tensor_schema(spec) for spec in signature.inputs if not spec.is_file]
    input_schemas += [_files_schema(spec) for spec in signature.inputs if spec.media_types]
    inputs = {"type": "array", "minItems": len(signature.inputs), "items": {"oneOf": input_schemas}}
    output_names = [spec.name for spec in signature.outputs]
    if can_return_members(config):
        suffixes = ("", *(f"@{member.name}" for member in config.members if not member.shadow))
        output_names = [name + suffix for name in output_names for suffix in suffixes]
        output_names += [f"disagreement.{signal}" for signal in SIGNALS]
    labels = list_optional_labels(config)
    output_names += [label.name for label in labels]
    output_schemas = [_tensor_schema(spec) for spec in (*signature.outputs, *labels)]
    requested = {
        "type": "object",
        "required": ["name"],
        "properties": {"name": {"enum": output_names}, "parameters": _PARAMETERS},
    }
    return {
        "Request": {
            "type": "object",
            "required": ["inputs"],
            "properties": {
                "id": {"type": "string"},
                "inputs": inputs,
                "outputs": {"type": "array", "items": requested},
                "parameters": _describe_request_parameters(config),
            },
        },
        "Answer": {
            "type": "object",
            "required": ["model_name", "outputs"],
            "properties": {
                "model_name": {"const": config.model_name},
                "model_version": {"type": "string"},
                "id": {"type": "string"},
                "parameters": _PARAMETERS,
                "outputs": {"type": "array", "items": {"anyOf": [*output_schemas, _extra_output_schema()]}},
            },
        },
        "Error": {"type": "object", "required": ["error"], "properties": {"error": {"type": "string"}}},
    }


def _tensor_schema(spec: TensorSpec) -> Document:
    sizes = [
        {"type": "integer", "minimum": 1},
        *({"const": s} if s > 0 else {"maximum": spec.max_length} for s in spec.shape),
    ]
    tensor = _tensor_object(
        {"const": spec.name},
        {"const": spec.datatype.value},
        {"type": "array", "prefixItems": sizes, "minItems": len(sizes), "maxItems": len(sizes)},
        {"type": "array", "description": "Nested or flat.", "items": {"type": [*_list_element_types(spec), "array"]}},
    )
    return tensor | _describe_entries(spec)


def _files_schema(spec: TensorSpec) -> Document:
    return _tensor_object(
        {"const": spec.name},
        {"const": Datatype.BYTES.value},
        {"type": "array", "items": {"type": "integer", "minimum": 1}, "minItems": 1, "maxItems": 2},
        {"type": "array", "description": "One file for each item, in base64."},
    )


def _extra_output_schema() -> Document:
    """Return the schema of optional outputs: member outputs, disagreement signals and classifications."""
    return _tensor_object({"type": "string"}, {"type": "string"}, {"type": "array"}, {"type": "array"})


def _tensor_object(name: Document, datatype: Document, shape: Document, data: Document) -> Document:
    properties = {"name": name, "datatype": datatype, "shape": shape, "data": data}
    return {"type": "object", "required": ["name", "datatype", "shape", "data"], "properties": properties}
