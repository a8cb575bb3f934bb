"""`GET /openapi.json`: the endpoints of this ensemble for tools that make clients and forms; pure."""

from __future__ import annotations

from importlib.metadata import version
from typing import Any

from ensemble_runtime.config import Datatype, RuntimeConfig, TensorSpec

Document = dict[str, Any]

_GET_ENDPOINTS: dict[str, tuple[str, str]] = {
    "/v2": ("Server", "name, version and extensions of the server"),
    "/v2/health/live": ("Health", "whether the server runs"),
    "/v2/health/ready": ("Health", "whether every member can answer"),
    "/v2/models": ("Ensemble", "the ensemble's name"),
    "/v2/models/{model}": ("Ensemble", "inputs and outputs"),
    "/v2/models/{model}/ready": ("Health", "whether the ensemble can answer"),
    "/v2/models/{model}/config": ("Ensemble", "the configuration in Triton's terms"),
    "/v2/models/{model}/stats": ("Ensemble", "statistics in Triton's format"),
    "/v2/ensemble/devices": ("Ensemble", "the devices that members run on"),
}
_MAX_EXAMPLE_VALUES = 64
"""Most of a request that is shown."""


def openapi_document(config: RuntimeConfig) -> Document:
    """The document, in OpenAPI 3.1, with this ensemble's tensors."""
    paths: Document = {
        path.format(model=config.name): {"get": _operation(tag, f"Tells {summary}.")}
        for path, (tag, summary) in _GET_ENDPOINTS.items()
    }
    infer = _operation("Inference", "Predicts some rows.") | {"requestBody": _request_body(config)}
    infer["responses"]["200"] = _response_object("The prediction.", {"$ref": "#/components/schemas/Answer"})
    paths[f"/v2/models/{config.name}/infer"] = {"post": infer}
    document: Document = {
        "openapi": "3.1.0",
        "info": {"title": config.name, "version": config.version, "summary": f"ensemblectl {version('ensemblectl')}"},
        "paths": paths,
        "components": {"schemas": _schemas(config)},
    }
    if config.serving.api_keys is not None:
        document["components"]["securitySchemes"] = {"key": {"type": "http", "scheme": "bearer"}}
        document["security"] = [{"key": []}]
    return document


def _operation(tag: str, summary: str) -> Document:
    refusal = _response_object("What is wrong.", {"$ref": "#/components/schemas/Error"})
    return {
        "tags": [tag],
        "summary": summary,
        "responses": {"200": _response_object("The answer.", {}), "default": refusal},
    }


def _response_object(description: str, schema: Document) -> Document:
    return {"description": description, "content": {"application/json": {"schema": schema}}}


def _request_body(config: RuntimeConfig) -> Document:
    content: Document = {"schema": {"$ref": "#/components/schemas/Request"}}
    rows = [(spec, [1, *(1 if size == -1 else size for size in spec.shape)]) for spec in config.inputs]
    if all(_count(shape) <= _MAX_EXAMPLE_VALUES for _, shape in rows):
        zeros = [
            {
                "name": spec.name,
                "datatype": spec.datatype.value,
                "shape": shape,
                "data": _example_data(spec, _count(shape)),
            }
            for spec, shape in rows
        ]
        content["example"] = {"inputs": zeros}
    return {"required": True, "content": {"application/json": content}}


def _example_data(spec: TensorSpec, count: int) -> list[Any]:
    return spec.texts(count) if spec.text else [False if spec.datatype is Datatype.BOOL else 0] * count


def _count(shape: list[int]) -> int:
    count = 1
    for size in shape:
        count *= size
    return count


def _schemas(config: RuntimeConfig) -> Document:
    parameters = {"type": "object", "description": "See docs/requests.md."}
    inputs = {
        "type": "array",
        "minItems": len(config.inputs),
        "items": {"oneOf": [_tensor_schema(i) for i in config.inputs]},
    }
    chosen = {
        "type": "object",
        "required": ["name"],
        "properties": {"name": {"type": "string"}, "parameters": parameters},
    }
    return {
        "Request": {
            "type": "object",
            "required": ["inputs"],
            "properties": {
                "id": {"type": "string"},
                "inputs": inputs,
                "outputs": {"type": "array", "items": chosen},
                "parameters": parameters,
            },
        },
        "Answer": {
            "type": "object",
            "required": ["model_name", "outputs"],
            "properties": {
                "model_name": {"const": config.name},
                "model_version": {"type": "string"},
                "id": {"type": "string"},
                "parameters": parameters,
                "outputs": {
                    "type": "array",
                    "items": {"anyOf": [*(_tensor_schema(o) for o in config.outputs), _extra_output_schema()]},
                },
            },
        },
        "Error": {"type": "object", "required": ["error"], "properties": {"error": {"type": "string"}}},
    }


def _tensor_schema(spec: TensorSpec) -> Document:
    sizes = [
        {"type": "integer", "minimum": 1},
        *({"const": s} if s > 0 else {"maximum": spec.max_length} for s in spec.shape),
    ]
    whole = "number" if spec.datatype.fractions else "integer"
    kind = {Datatype.BOOL: "boolean", Datatype.BYTES: "string"}.get(spec.datatype, whole)
    return _tensor_object(
        {"const": spec.name},
        {"const": spec.datatype.value},
        {"type": "array", "prefixItems": sizes, "minItems": len(sizes), "maxItems": len(sizes)},
        {"type": "array", "description": "Nested or flat.", "items": {"type": [kind, "array"]}},
    )


def _extra_output_schema() -> Document:
    """Outputs that are asked for: of single members, signals of disagreement, classes."""
    return _tensor_object({"type": "string"}, {"type": "string"}, {"type": "array"}, {"type": "array"})


def _tensor_object(name: Document, datatype: Document, shape: Document, data: Document) -> Document:
    properties = {"name": name, "datatype": datatype, "shape": shape, "data": data}
    return {"type": "object", "required": ["name", "datatype", "shape", "data"], "properties": properties}
