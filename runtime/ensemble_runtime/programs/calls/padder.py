"""Pads the tokens of a worker's calls for cells on GPUs, and checks on live calls that this changes no output.

On a CPU, a padding token costs as much as a real one and a batch gains little, so calls keep their lengths there.

Two things separate this from its relatives. `backends.tokenizer` pads tokens that it has made itself, so it knows their
meaning, while these are arrays from the user's code, of which only `save` has seen that padding is harmless. And unlike
in `call_guarded`, the reference is the same cell without the padding, after a call that several records have shared.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.checks.tolerances import get_rounding_tolerance
from ensemble_runtime.config import DeviceKind, RuntimeConfig
from ensemble_runtime.config.transforms.base import is_member_output
from ensemble_runtime.models.backends.tokenizer import round_length
from ensemble_runtime.programs.functions.layout import TokenPadding
from ensemble_runtime.programs.functions.tensors.padding import can_pad, pad_tokens, trim_tokens
from ensemble_runtime.programs.transforms.base import Tensors

logger = logging.getLogger(__name__)

_SAMPLE_INTERVAL = 100
"""The first padded call of a worker also runs without its padding, and then one in so many."""


class Padder:
    """The padding of one worker. If a sample differs, all workers of its set stop padding."""

    def __init__(self, paddings: Sequence[TokenPadding], config: RuntimeConfig, is_stopped: memoryview) -> None:
        """`is_stopped` has one flag, which the workers share."""
        may_have_gpu = bool(config.remotes) or any(device.kind is DeviceKind.GPU for device in config.devices)
        self._paddings = paddings if may_have_gpu else ()
        self._limits = {spec.name: spec.max_length for spec in config.inputs}
        self._tolerance = max(get_rounding_tolerance(member.precision, DeviceKind.GPU) for member in config.members)
        self._is_stopped = is_stopped
        self._calls = 0

    def pad(self, rows: Tensors) -> Tensors:
        """Return the padded rows, or else the same object."""
        if self._is_stopped[0]:
            return rows
        for padding in self._paddings:
            if not can_pad(padding, rows):
                continue
            length = rows[padding.mask].shape[1]
            rounded = round_length(length, min(self._limits[name] for name in padding.fills))
            if rounded > length:
                rows = pad_tokens(padding, rows, rounded)
        return rows

    def trim(self, rows: Tensors, outputs: Tensors, predict_unpadded: Callable[[], Tensors]) -> Tensors:
        """Return the outputs for some rows, given those for the padded rows."""
        for padding in self._paddings:
            if can_pad(padding, rows):
                outputs = trim_tokens(padding, outputs, rows[padding.mask].shape[1])
        is_sample = self._calls % _SAMPLE_INTERVAL == 0
        self._calls += 1
        if not is_sample and not self._is_stopped[0]:
            return outputs

        expected = predict_unpadded()
        names = sorted(expected.keys() & outputs.keys())
        # Beside the members' own outputs, the combined ones follow from them or are unused, and keep their padding.
        for name in list(filter(is_member_output, names)) or names:
            is_same = relative_difference([expected[name]], [outputs[name]], self._tolerance) <= self._tolerance
            if not is_same and not self._is_stopped[0]:
                self._is_stopped[0] = 1
                logger.error("stopped padding tokens, which has changed '%s'; earlier responses may be wrong", name)
        return expected
