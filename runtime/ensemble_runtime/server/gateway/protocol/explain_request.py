"""Reads which number a request wants to have explained: an output, and one of its classes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config.explanation import list_explainable_outputs
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.data.tables.columns import format_names
from ensemble_runtime.server.gateway.errors import bad_request

EXPLAIN_PARAMETER = "explain"
TARGET_PARAMETERS = ("output", "class")
DISABLED_MESSAGE = "explanations are not enabled; use `ensemblectl init --explain`, or `save(..., explain=True)`"


@dataclass(frozen=True, slots=True)
class ExplainedOutput:
    """The number that a request's explanations refer to."""

    index: int
    spec: ItemSpec
    element: int | None
    """The position among the `classes`, or None for the class that is predicted for each record."""
    classes: Sequence[str]
    """The name of each value that `read_values` returns for a row; empty if there is only one."""

    def read_values(self, output: NDArray[Any]) -> NDArray[np.float64]:
        """Return a copy of the output in the shape (rows, values). A single probability gains its negative class."""
        values = np.array(output, np.float64).reshape(len(output), -1)
        if values.shape[1] == 1 and self.spec.is_binary:
            return np.hstack([1 - values, values])
        return values


def read_explained_output(parameters: Mapping[str, Any], outputs: Sequence[ItemSpec]) -> ExplainedOutput:
    """Return what the parameters `output` and `class` select.

    Raises:
        RequestError: 400 if the ensemble has no such output or class.
    """
    explainable = {spec.name: spec for spec in list_explainable_outputs(outputs)}
    name = parameters.get("output")
    if name is None:
        name = next(iter(explainable))
    if not isinstance(name, str) or name not in explainable:
        raise bad_request(f"parameters.output: got {name!r:.80}, expected one of {format_names(explainable)}")
    spec = explainable[name]
    classes = _name_values(spec)
    chosen = parameters.get("class")
    element = _choose_default_element(spec, classes) if chosen is None else _find_class(chosen, spec, classes)
    return ExplainedOutput(outputs.index(spec), spec, element, classes)


def _name_values(spec: ItemSpec) -> Sequence[str]:
    count = 2 if spec.is_binary else prod(spec.shape)
    if count == 1:
        return ()
    if len(spec.classes) == count:
        return spec.classes
    if spec.quantiles and len(spec.quantiles) == count:
        return [f"{level:g}" for level in spec.quantiles]
    return [str(index) for index in range(count)]


def _choose_default_element(spec: ItemSpec, classes: Sequence[str]) -> int | None:
    may_hold_classes = spec.has_probabilities or spec.kind is None
    if not classes or not may_hold_classes:
        return 0
    has_positive_class = spec.is_binary or (len(classes) == 2 and not spec.has_sigmoid)
    return 1 if has_positive_class else None


def _find_class(chosen: object, spec: ItemSpec, classes: Sequence[str]) -> int:
    if not classes:
        raise bad_request(f"parameters.class: output '{spec.name}' is a single value; remove the parameter")
    if str(chosen) in classes:
        return classes.index(str(chosen))
    # Among classes that are named by numbers, an index could select another class than the client means.
    has_numeric_names = any(name.lstrip("-").isdecimal() for name in classes)
    if type(chosen) is int and 0 <= chosen < len(classes) and not has_numeric_names:
        return chosen
    raise bad_request(f"parameters.class: got {chosen!r:.80}, expected one of {format_names(classes)}")
