"""Trains digit classifiers on rotated, shifted and noisy images, and exports them to ONNX."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import onnx
import torch
from numpy.typing import NDArray
from onnx import TensorProto, helper, numpy_helper
from scipy.ndimage import affine_transform
from sklearn.datasets import load_digits
from torch import nn

SIDE, CLASSES = 16, 10
LEARNT = 1000
"""Size of the training split; evaluation rows come from the remaining digits."""
_STEPS, _BATCH = 800, 64
_RATE = 4e-3
"""Peak learning rate of the one-cycle schedule, which converges within the few steps."""

Rows = NDArray[np.float32]
Labels = NDArray[np.int64]


def digits(count: int, seed: int, *, learnt: bool) -> tuple[Rows, Labels]:
    """Sample `count` augmented 16x16 images and their labels, from the training split or from the rest."""
    images, labels = load_digits(return_X_y=True)
    random = np.random.default_rng(seed)
    chosen = random.integers(0, LEARNT, count) if learnt else random.integers(LEARNT, len(images), count)
    seen = np.stack([_seen(images[i].reshape(8, 8) / 16, random) for i in chosen])
    noisy = seen + random.normal(scale=0.08, size=seen.shape)
    return noisy.reshape(count, SIDE * SIDE).astype(np.float32), labels[chosen]


def _seen(image: NDArray[np.float64], random: np.random.Generator) -> NDArray[np.float64]:
    """Upscale an image by 2, rotate it by up to 12 degrees, and shift it by up to a pixel."""
    angle, shift = np.radians(random.uniform(-12, 12)), random.uniform(-1, 1, 2) / 2
    turn = np.array([[np.cos(angle), -np.sin(angle)], [np.sin(angle), np.cos(angle)]]) / 2
    middle = np.full(2, (SIDE - 1) / 2)
    seen: NDArray[np.float64] = affine_transform(
        image, turn, np.full(2, 3.5) - turn @ middle + shift, (SIDE, SIDE), order=1
    )
    return seen


def dense(width: int) -> nn.Sequential:
    """Build an MLP with two hidden layers."""
    return nn.Sequential(
        nn.Linear(SIDE * SIDE, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, CLASSES)
    )


def convolutional(width: int) -> nn.Sequential:
    """Build a CNN with three convolutions, halving the resolution between them."""
    return nn.Sequential(
        nn.Unflatten(1, (1, SIDE, SIDE)),
        nn.Conv2d(1, width, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(width, 2 * width, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(2 * width, 2 * width, 3, padding=1), nn.ReLU(),
        nn.Flatten(), nn.Linear(32 * width, CLASSES),
    )  # fmt: skip


def train(net: nn.Sequential, path: Path, seed: int) -> Path:
    """Train a model on its own sample, and export it."""
    torch.manual_seed(seed)
    for layer in net:
        if isinstance(layer, nn.Linear | nn.Conv2d):
            layer.reset_parameters()
    images, labels = (torch.from_numpy(part) for part in digits(4000, seed, learnt=True))
    optimiser = torch.optim.Adam(net.parameters(), fused=True)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimiser, _RATE, total_steps=_STEPS)
    for _ in range(_STEPS):
        some = torch.randint(len(images), (_BATCH,))
        optimiser.zero_grad()
        nn.functional.cross_entropy(net(images[some]), labels[some]).backward()
        optimiser.step()
        schedule.step()
    _write(net, path)
    return path


def _write(net: nn.Sequential, path: Path) -> None:
    nodes, weights, taken = [], [], "x"
    for i, layer in enumerate((*net, nn.Softmax(1))):
        put = "y" if isinstance(layer, nn.Softmax) else f"h{i}"
        inputs, attributes = [taken], _ATTRIBUTES.get(type(layer), {})
        if isinstance(layer, nn.Linear | nn.Conv2d):
            for name, tensor in (("w", layer.weight), ("b", layer.bias)):
                assert tensor is not None
                weights.append(numpy_helper.from_array(tensor.detach().numpy(), f"{name}{i}"))
                inputs.append(f"{name}{i}")
        elif isinstance(layer, nn.Unflatten):
            weights.append(numpy_helper.from_array(np.array([-1, 1, SIDE, SIDE]), "image"))
            inputs.append("image")
        nodes.append(helper.make_node(_OPERATORS[type(layer)], inputs, [put], **attributes))
        taken = put
    tensors = [
        helper.make_tensor_value_info(name, TensorProto.FLOAT, ["rows", size])
        for name, size in (("x", SIDE * SIDE), ("y", CLASSES))
    ]
    graph = helper.make_graph(nodes, path.stem, tensors[:1], tensors[1:], weights)
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), path)


_OPERATORS: dict[type[nn.Module], str] = {
    nn.Linear: "Gemm", nn.Conv2d: "Conv", nn.ReLU: "Relu", nn.MaxPool2d: "MaxPool", nn.Flatten: "Flatten",
    nn.Unflatten: "Reshape", nn.Softmax: "Softmax",
}  # fmt: skip
_ATTRIBUTES: dict[type[nn.Module], dict[str, int | Sequence[int]]] = {
    nn.Linear: {"transB": 1},
    nn.Conv2d: {"pads": [1, 1, 1, 1]},
    nn.MaxPool2d: {"kernel_shape": [2, 2], "strides": [2, 2]},
}
