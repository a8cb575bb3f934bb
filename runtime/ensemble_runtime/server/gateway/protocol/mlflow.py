"""Selects what MLflow's route returns, so that its clients get what their model's `predict` returned."""

from __future__ import annotations

from ensemble_runtime.config import RuntimeConfig
from ensemble_runtime.config.labels import list_labels
from ensemble_runtime.config.record_columns import find_binary_output
from ensemble_runtime.config.serving import MlflowPredictions
from ensemble_runtime.config.transforms.spec import find_functions_options
from ensemble_runtime.server.gateway.protocol.layouts import BodyFormat

INVOCATIONS_PATH = "/invocations"


def name_mlflow_output(config: RuntimeConfig) -> str | None:
    """Return the only output of a response, or None if it has the default ones."""
    predictions = config.serving.mlflow_predictions
    if predictions is MlflowPredictions.LABEL:
        return list_labels(config)[0].name
    if predictions is MlflowPredictions.PROBABILITY:
        binary = find_binary_output(config)
        assert binary is not None  # the configuration is valid
        return binary.name
    return None


def list_flattened_outputs(config: RuntimeConfig) -> frozenset[str]:
    """Return the outputs of which a row is returned as its last value, and not as an array."""
    names = {spec.name for spec in config.request_signature.outputs if spec.shape == (1,)}
    functions = find_functions_options(config)
    if functions is not None and functions.exact_results:
        names.clear()
    binary = find_binary_output(config)
    if config.serving.mlflow_predictions is MlflowPredictions.PROBABILITY and binary is not None and binary.shape:
        names.add(binary.name)
    return frozenset(names)


def choose_body_format(content_type: str) -> BodyFormat:
    """Return the format of a body. Any type but CSV stands for JSON, because clients often send a default."""
    is_csv = content_type.partition(";")[0].strip().lower() == "text/csv"
    return BodyFormat.CSV if is_csv else BodyFormat.MLFLOW
