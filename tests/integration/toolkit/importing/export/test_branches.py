"""`export` compares its file with the model at the sizes that violate the exporter's guards."""

from __future__ import annotations

import pytest
import torch

from ensemble_runtime.errors import ModelInvalidError
from ensemblectl.importing.export.commands import ExportRequest
from ensemblectl.importing.export.job import ExportJob, make_examples


def export(folder, forward):
    job = ExportJob(ExportRequest(repository="model.pt", folder=str(folder)), folder)
    job.write_model(torch.nn.Identity(), lambda inputs: {"y": forward(inputs["x"])}, make_examples({"x": [-1]}))
    return job


@pytest.mark.parametrize("axis", [0, 1])
def test_branch_beyond_the_validated_sizes_is_rejected(tmp_path, axis):
    def pool(x):
        return x.amax(1) if x.shape[axis] > 200 else x.mean(1)

    with pytest.raises(ModelInvalidError, match=r"branch on a size.*201"):
        export(tmp_path, pool)


def test_assertion_on_a_size_is_harmless(tmp_path):
    def pool(x):
        if x.shape[1] < 8:
            raise ValueError("too short")
        return x.mean(1)

    assert export(tmp_path, pool).notes == []
