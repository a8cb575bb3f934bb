"""`describe` runs synthetic inputs to complete a model's signature."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from ensemble_runtime.config import Datatype
from ensemble_runtime.config.model_description import DescriptionRequest
from ensemble_runtime.models.backends.torch.graph import suppress_warnings
from ensemblectl.importing.describe.models import describe


class Reader(nn.Module):
    """Accepts rows of up to 100 tokens."""

    def __init__(self):
        super().__init__()
        self.words, self.places, self.head = nn.Embedding(9, 4), nn.Embedding(100, 4), nn.Linear(4, 3)

    def forward(self, ids: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        seen = self.words(ids) + self.places(torch.arange(ids.shape[1]))
        return self.head(seen.mean(1)).softmax(-1), seen


@pytest.fixture
def describe_folder(tmp_path):
    """Describe the files in a folder."""

    def run(*files, **shapes):
        request = DescriptionRequest(files=tuple(str(tmp_path / file) for file in files), shapes=shapes)
        return list(describe(request, tmp_path / "cache"))

    return run


def test_max_length_is_found(describe_folder, tmp_path):
    with suppress_warnings():
        torch.jit.trace(Reader().eval(), torch.zeros(2, 7, dtype=torch.int64)).save(tmp_path / "reader.pt")
        torch.jit.script(Reader().eval()).save(tmp_path / "scripted.pt")
    for found in describe_folder(
        "reader.pt", "scripted.pt"
    ):  # the scripted model gets its datatype and shape from the other file
        assert found.signature.inputs[0].datatype is Datatype.INT64
        assert (found.sample.max_length, found.sample.inputs) == (100, ((-1, -1),))
        probabilities, seen = found.sample.outputs
        assert (probabilities.distributions, probabilities.shape) == (True, (-1, 3))
        assert (seen.distributions, seen.shape) == (False, (-1, -1, 4))


def test_scripted_model_alone_needs_explicit_shape(describe_folder, tmp_path):
    with suppress_warnings():
        torch.jit.script(nn.Linear(4, 3).eval()).save(tmp_path / "alone.pt")
    (refused,) = describe_folder("alone.pt")
    assert "give it without the batch axis, as in --shape input=N,N" in refused.refused
    (found,) = describe_folder("alone.pt", input=(4,))
    assert (found.refused, found.sample.outputs[0].shape) == (None, (-1, 3))


def test_fixed_batch_model_runs_at_its_batch_size(describe_folder, onnx_mlp):
    (found,) = describe_folder(onnx_mlp(batch=7))
    prediction = next(output for output in found.sample.outputs if output.name == "y")
    assert (found.signature.inputs[0].fixed_batch, prediction.shape, prediction.distributions) == (7, (7, 3), True)


def test_failure_reports_input_shapes(describe_folder, onnx_mlp):
    (found,) = describe_folder(
        onnx_mlp(features="n")
    )  # the file declares any number of features, but the weights need 4
    assert found.sample is None
    assert "(x [3, 8], batch first)" in found.refused
