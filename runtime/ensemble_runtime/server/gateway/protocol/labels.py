"""Computes the labels that the manifest does not declare, in the gateway and only for the requests that ask."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import RuntimeConfig, TensorSpec
from ensemble_runtime.config.outputs import source_index
from ensemble_runtime.models.members.labels import make_derivation


class OptionalLabel:
    """A label that is derived from the probabilities of a response, exactly as an output of kind Label would be."""

    def __init__(self, spec: TensorSpec, config: RuntimeConfig) -> None:
        outputs = config.request_signature.outputs
        self.datatype = spec.datatype
        self.source = source_index(spec, outputs)
        """The index of the output with the probabilities."""
        self._source_type = outputs[self.source].numpy
        self._derive = make_derivation(spec, outputs[self.source])

    def derive(self, probabilities: NDArray[Any]) -> NDArray[Any]:
        """Return the labels of a batch, from the probabilities in the precision in which the client receives them."""
        return np.ascontiguousarray(self._derive(np.asarray(probabilities, self._source_type)))
