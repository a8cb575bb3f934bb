"""The longest rows that a model takes, where their length varies: most files do not tell, and 512 are a BERT's most."""

from __future__ import annotations

import logging
from collections.abc import Sequence

import numpy as np

from ensemble_runtime.config import TensorSpec
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.members.checks import is_out_of_memory, random_rows
from ensemble_runtime.members.model import Array, Model

logger = logging.getLogger(__name__)


def find_max_length(model: Model, inputs: Sequence[TensorSpec]) -> int | None:
    """The longest variable dimension that a model computes, found by trying; None where no input has any.

    One that takes no length at all is left to the warm-up, which tells why.
    """
    most = _declared_max_length(inputs)
    if most is None or _accepts_length(model, inputs, most):
        return most
    works, fails = 0, most
    while fails - works > 1:
        middle = 1 << (fails - 1).bit_length() - 1 if not works else (works + fails) // 2
        if _accepts_length(model, inputs, middle):
            works = middle
        else:
            fails = middle
    return works or most


def check_length(member: str, model: Model, inputs: Sequence[TensorSpec]) -> None:
    """Make sure that a member takes rows as long as the manifest allows.

    Raises:
        ModelInvalidError: It does not; the message tells what to write.
    """
    longest = find_max_length(model, inputs)
    if longest != _declared_max_length(inputs):
        raise ModelInvalidError(f"member '{member}': {_length_hint(inputs, longest)}")


def limit_length(member: str, model: Model, inputs: Sequence[TensorSpec]) -> Model:
    """A model that refuses longer rows than it takes in words that tell how many these are."""
    try:
        longest = find_max_length(model, inputs)
    except Exception as error:
        if is_out_of_memory(error):  # for the longest rows; shorter ones may have room
            return model
        raise
    if longest is None or longest == _declared_max_length(inputs):
        return model
    logger.warning("member '%s': %s", member, _length_hint(inputs, longest))
    return _LengthLimitedModel(model, inputs, longest)


class _LengthLimitedModel:
    def __init__(self, model: Model, inputs: Sequence[TensorSpec], longest: int) -> None:
        self._model, self._inputs, self._longest = model, inputs, longest

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        """See `Model.predict`."""
        for spec, values in zip(self._inputs, inputs, strict=True):
            length = max((n for n, dim in zip(values.shape[1:], spec.shape, strict=True) if dim == -1), default=0)
            if length > self._longest:
                raise ValueError(f"'{spec.name}' has {length} elements a row, at most {self._longest} are taken")
        return self._model.predict(inputs)


def _declared_max_length(inputs: Sequence[TensorSpec]) -> int | None:
    return max((spec.max_length for spec in inputs if not spec.fixed), default=None)


def _length_hint(inputs: Sequence[TensorSpec], longest: int | None) -> str:
    place = next(i for i, spec in enumerate(inputs) if not spec.fixed and spec.max_length > (longest or 0))
    return f"takes at most {longest} elements of '{inputs[place].name}' a row; set inputs[{place}].maxLength: {longest}"


def _accepts_length(model: Model, inputs: Sequence[TensorSpec], length: int) -> bool:
    random = np.random.default_rng(0)
    try:
        model.predict([random_rows(spec, 1, length, random) for spec in inputs])
    except Exception as error:
        if is_out_of_memory(error):
            raise
        return False
    return True
