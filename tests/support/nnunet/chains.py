"""Runs the transforms of an nnU-Net ensemble in this process, which must be in nnU-Net's environment."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from ensemble_runtime.config import Combination, Serving, TensorSpec
from ensemble_runtime.config.transforms.spec import TransformSpec
from ensemble_runtime.integrations.nnunet.schema import NnUNetModel
from ensemble_runtime.programs.transforms.base import Tensors
from ensemble_runtime.programs.transforms.chain import Chain
from ensemble_runtime.programs.transforms.registry import ChainSpec, fetch_transform_files, load_chain
from support.nnunet.untrained import Untrained, describe_dataset, describe_plans


def load_scan_chain(model: Untrained, folder: Path, *, has_postprocessing: bool = False, **options: object) -> Chain:
    """Return the transforms for a model, with windows that do not overlap and a budget of 4 GiB."""
    plans = folder / "nnunet.json"
    description = NnUNetModel(
        plans=describe_plans(model),
        dataset=describe_dataset(model),
        configuration=model.configuration,
        largest_components=(tuple(range(1, model.classes)),) if has_postprocessing else (),
    )
    plans.write_text(description.model_dump_json())
    options = {"totalScanMemoryMib": 4096, "fileEnding": model.file_ending} | options
    windows = {"convention": "nnUNet", "overlap": 0.0, "channels": "First", "slices": len(model.patch) == 2}
    spec = ChainSpec(
        transforms=[
            TransformSpec(type="NnUNet", options=options, files={"plans": {"uri": plans.as_uri()}}),
            TransformSpec(type="SlidingWindows", options=windows | {"blending": "Constant"}),
        ],
        inputs=[TensorSpec(name="patch", datatype="FP32", shape=(model.channels, *model.patch))],
        outputs=[TensorSpec(name="logits", datatype="FP32", shape=(model.classes, *model.patch), kind="Regression")],
        members=[],
        combination=Combination(),
        serving=Serving(),
    )
    return load_chain(spec, fetch_transform_files(spec, folder / "cache"))


def compute_logits(voxels: np.ndarray, classes: int) -> np.ndarray:
    """Stand in for a network: each label has its own intensity in the last channel. The channels are the first axis."""
    levels = np.linspace(-1.5, 1.5, classes, dtype=np.float32).reshape(-1, *[1] * (voxels.ndim - 1))
    return -np.abs(voxels[-1] - levels)


def segment(chain: Chain, item: Tensors, wanted: frozenset[str] = frozenset({"mask"})) -> Tensors:
    """Return the files for an item, with `compute_logits` as its only member."""
    classes = chain.row_signature.outputs[0].shape[0]

    def predict(rows: Tensors) -> Tensors:
        return {"logits": compute_logits(rows["patch"][0], classes)[np.newaxis]}

    return chain.run(item, predict, wanted, batch_size=1)


def read_item(chain: Chain, *files: Path) -> Tensors:
    """Return the inputs of a request with these files."""
    return {spec.name: np.fromfile(file, np.uint8) for spec, file in zip(chain.signature.inputs, files, strict=True)}
