"""Writes the small convolutional ensemble that `ensemblectl doctor --serve` serves, and its outputs on a CPU.

The weights are random. The networks flatten instead of pooling, so that the outputs of any two rows differ widely.
"""

from __future__ import annotations

import warnings
from pathlib import Path

import numpy as np

from ensemble_runtime.commands.messages.profiling import BuiltinEnsemble, BuiltinEnsembleRequest
from ensemble_runtime.config import Datatype, Member, ModelFormat, ModelSource, TensorSpec
from ensemble_runtime.models.backends.base import Array

_IMAGE = TensorSpec(name="image", datatype=Datatype.FP32, shape=(3, 32, 32))
_SCORES = TensorSpec(name="scores", datatype=Datatype.FP32, shape=(10,))
_ROWS = 64
_WEIGHT_SHAPES = {"first": (16, 3, 3, 3), "second": (32, 16, 3, 3), "linear": (10, 32 * 7 * 7)}
_NETWORK = """
<ir_version: 9, opset_import: ["" : 17]>
network (float[N,3,32,32] image) => (float[N,10] scores) {
    convolved = Conv <strides = [2, 2]> (image, first)
    edges = Relu(convolved)
    reduced = Conv <strides = [2, 2]> (edges, second)
    shapes = Relu(reduced)
    features = Flatten(shapes)
    scores = Gemm <transB = 1> (features, linear)
}
"""
_FUSED = ("onnx-fused-1", "onnx-fused-2")
_MEMBER_NAMES = {"onnx": ("onnx", *_FUSED), "torch": ("torch",)}


def write_ensemble(request: BuiltinEnsembleRequest) -> BuiltinEnsemble:
    """Write the members of each framework, and rows with the mean of the outputs that the libraries compute."""
    images = np.random.default_rng(0).standard_normal((_ROWS, *_IMAGE.shape), np.float32)
    members: list[Member] = []
    outputs = []
    for framework in request.frameworks:
        write = _write_torchscript if framework == "torch" else _write_onnx
        model_format = ModelFormat.TORCH_SCRIPT if framework == "torch" else ModelFormat.ONNX
        for name in _MEMBER_NAMES[framework]:
            path = request.folder / name
            outputs.append(write(path, images, _draw_weights(seed=len(members) + 1)))
            members.append(Member(name=name, model=ModelSource(uri=path.as_uri(), format=model_format)))
    samples = request.folder / "samples.npz"
    np.savez(samples, image=images, scores=np.mean(outputs, axis=0))
    folds = (_FUSED,) if "onnx" in request.frameworks else ()
    return BuiltinEnsemble(members=tuple(members), folds=folds, input=_IMAGE, output=_SCORES, samples=samples)


def _draw_weights(seed: int) -> dict[str, Array]:
    """Return weights that keep the activations near 1."""
    random = np.random.default_rng(seed)
    weights = {}
    for name, shape in _WEIGHT_SHAPES.items():
        weights[name] = random.normal(0, np.sqrt(2 / np.prod(shape[1:])), shape).astype(np.float32)
    return weights


def _write_onnx(path: Path, images: Array, weights: dict[str, Array]) -> Array:
    import onnxruntime
    from onnx import numpy_helper, parser

    model = parser.parse_model(_NETWORK)
    model.graph.initializer.extend(numpy_helper.from_array(values, name) for name, values in weights.items())
    path.write_bytes(model.SerializeToString())
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1  # by default it pins a thread to each core of the node, which a pod may not do
    session = onnxruntime.InferenceSession(str(path), options, providers=["CPUExecutionProvider"])
    return np.asarray(session.run(None, {_IMAGE.name: images})[0])


def _write_torchscript(path: Path, images: Array, weights: dict[str, Array]) -> Array:
    import torch
    from torch import nn

    first, second = nn.Conv2d(3, 16, 3, stride=2, bias=False), nn.Conv2d(16, 32, 3, stride=2, bias=False)
    linear = nn.Linear(32 * 7 * 7, 10, bias=False)
    for layer, values in zip((first, second, linear), weights.values(), strict=True):
        layer.weight = nn.Parameter(torch.from_numpy(values), requires_grad=False)
    network = nn.Sequential(first, nn.ReLU(), second, nn.ReLU(), nn.Flatten(), linear).eval()
    batch = torch.from_numpy(images)
    with warnings.catch_warnings(action="ignore"):  # TorchScript is deprecated
        torch.jit.trace(network, batch).save(str(path))
    return np.asarray(network(batch))
