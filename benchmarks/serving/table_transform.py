"""A batched transform for `waits`. Like AutoGluon's, it turns typed columns into one matrix of features."""

from __future__ import annotations

import numpy as np

from ensemble_runtime.config.transforms.python import PythonOptions
from ensemble_runtime.programs.transforms.base import BatchTransform, Tensors


class Features(BatchTransform[PythonOptions]):
    """Replaces each category with its length."""

    def preprocess(self, inputs: Tensors) -> Tensors:
        """See `BatchTransform.preprocess`."""
        return {"features": np.hstack([inputs["numbers"], np.char.str_len(inputs["categories"])])}
