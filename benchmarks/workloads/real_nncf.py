"""Quantizes the members of real.py with NNCF, as its documentation describes.

`python -m benchmarks.workloads.real_nncf MODELS ROWS.npy TARGET` calibrates each member on the rows, and saves it as
TARGET/MEMBER.xml.
"""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np

from benchmarks.workloads.real_engines import Preprocessor, list_members


def quantize_members(models: Path, rows_file: Path, target: Path) -> None:
    """Run NNCF's default post-training quantization, in its mode for transformers where the model has attention."""
    # Both modules would report usage to a third party.
    sys.modules["openvino.tools.ovc"] = None
    sys.modules["openvino_telemetry"] = None
    import nncf
    import openvino

    rows = np.load(rows_file)
    batches = [[str(row)] if rows.ndim == 1 else row[None] for row in rows]
    for folder in list_members(models):
        model = openvino.Core().read_model(folder / "model.onnx")
        preprocessor = Preprocessor(folder, [tensor.any_name for tensor in model.inputs])
        has_attention = any(
            node.get_type_name() in ("Softmax", "ScaledDotProductAttention") for node in model.get_ops()
        )
        quantized = nncf.quantize(
            model,
            nncf.Dataset(batches, preprocessor.make_feed),
            subset_size=len(batches),
            model_type=nncf.ModelType.TRANSFORMER if has_attention else None,
        )
        openvino.save_model(quantized, target / f"{folder.name}.xml", compress_to_fp16=False)


if __name__ == "__main__":
    quantize_members(*map(Path, sys.argv[1:]))
