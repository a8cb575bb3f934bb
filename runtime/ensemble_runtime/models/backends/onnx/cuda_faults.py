"""Operators that some releases of ONNX Runtime's CUDA provider compute wrongly, without an error."""

from __future__ import annotations

from pathlib import Path

import onnxruntime

from ensemble_runtime.data.storage.external_data import has_marker

_FIXED_ANTIALIASING = {b"linear": (1, 30), b"cubic": (1, 23)}
"""By mode, the first release whose antialiased Resize writes all values that its second pass reads."""
_MARKER = b"antialias"


def find_faulty_operator(model: bytes | str) -> str | None:
    """Describe an operator of a serialized model, or of the model at a path, that must not run on a GPU."""
    major, minor = onnxruntime.__version__.split(".")[:2]
    faulty_modes = {mode for mode, fixed in _FIXED_ANTIALIASING.items() if (int(major), int(minor)) < fixed}
    if not faulty_modes or not has_marker(model, _MARKER):  # parsing a model needs as much memory as its weights
        return None
    import onnx

    from ensemble_runtime.models.backends.onnx.graph import get_attribute, walk_nodes

    parsed = onnx.load_from_string(model if isinstance(model, bytes) else Path(model).read_bytes())
    for node in walk_nodes(parsed):
        is_antialiased = node.op_type == "Resize" and get_attribute(node, "antialias")
        if is_antialiased and get_attribute(node, "mode") in faulty_modes:
            return f"ONNX Runtime {onnxruntime.__version__} computes an antialiased Resize wrongly on a GPU"
    return None
