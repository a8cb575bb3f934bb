"""Text in members: as the arena has it, padded to the longest that may come, and as models put it out."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.errors import ModelInvalidError


def _encode_texts(array: NDArray[Any], spec: TensorSpec) -> NDArray[Any]:
    """Texts that a model puts out, as rows of its output.

    Raises:
        ModelInvalidError: One is longer than the manifest allows, or these are no texts.
    """
    if array.dtype.kind not in "OSU":
        raise ModelInvalidError(
            f"output '{spec.name}': the model gives {array.dtype.name}, the manifest says {spec.datatype}; change its "
            "`datatype`, or name another output in the member's `outputs`"
        )
    texts = [text if isinstance(text, bytes) else str(text).encode() for text in array.ravel().tolist()]
    if (longest := max(map(len, texts), default=0)) > spec.itemsize:
        raise ModelInvalidError(
            f"output '{spec.name}': a text of {longest} bytes, expected at most {spec.itemsize}; raise its `maxBytes`"
        )
    return np.array(texts, spec.numpy).reshape(array.shape)
