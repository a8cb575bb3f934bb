"""The hint of `up` that `ensemblectl optimize` may make an ensemble faster."""

from __future__ import annotations

import math

from ensemble_runtime.config import Cascade, DeviceKind, Precision, RuntimeConfig, SameAnswer
from ensemble_runtime.config.formats import format_info
from ensemble_runtime.util.cpu_features import list_accelerated_precisions
from ensemblectl.checking.tuning.search_scope import explain_invalid_cascade

_MAX_HINT_RATE = 2000
"""An ensemble that serves more rows per second on each device is mostly call overhead, and would gain little."""


def suggest_optimization(config: RuntimeConfig) -> str | None:
    """Return one line on the gain from `optimize`, if all members run in FP32 and could run faster."""
    if any(member.precision is not Precision.FP32 for member in config.members):
        return None
    kinds = {device.kind for device in config.devices}
    rate = config.predicted_rows_per_second or math.inf
    gain = None
    if config.list_module_cells() or (DeviceKind.GPU in kinds and _has_network(config)):
        gain = "FP16 or BF16 may be faster on a GPU"
    elif DeviceKind.CPU in kinds and rate < _MAX_HINT_RATE * len(config.devices):
        gain = _describe_cpu_gain(config)
    if gain is None:
        return None
    return f"hint: {gain}; `ensemblectl optimize MANIFEST --data ROWS --search all` tests that on your data"


def _has_network(config: RuntimeConfig) -> bool:
    """Return whether a member may be a network whose precision the server can change, unlike a Python class."""
    formats = [format_info(member.model.format) for member in config.members]
    return not all(info.is_tabular or info.runs_code for info in formats)


def _describe_cpu_gain(config: RuntimeConfig) -> str | None:
    can_quantize = any(member.can_quantize for member in config.members)
    names = [name for name in list_accelerated_precisions() if can_quantize or name != "INT8"]
    if names and _has_network(config):
        return f"on this CPU, neural networks run up to {4 if 'INT8' in names else 2} times as fast in {names[-1]}"
    if _can_add_cascade(config):
        return "most rows may need only some of the members"
    return "matrix multiplications may be faster in INT8" if can_quantize else None


def _can_add_cascade(config: RuntimeConfig) -> bool:
    if len(config.members) == 1 or config.combination.cascade is not None:
        return False
    return explain_invalid_cascade(config, Cascade(same_answer=SameAnswer.ALWAYS)) is None
