"""Profiling comes before serving in a cluster, so it must name a difference of versions itself."""

from __future__ import annotations

import os
import pickle
from pathlib import Path

import numpy as np
import pytest
import sklearn
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LinearRegression
from sklearn.pipeline import make_pipeline

from ensemble_runtime.commands.messages.profiling import ProfileRequest
from ensemble_runtime.commands.profiling.profiler import profile
from ensemble_runtime.config import Device, Member, ModelSource, TensorSpec
from ensemble_runtime.errors import ModelInvalidError

pytestmark = pytest.mark.lengthy
OLDER = ("scikit-learn==1.0.2",)


def profile_model(folder: Path, *, is_broken: bool, **source: object) -> list[object]:
    """Profile a pipeline. A broken one lacks an attribute, as the pickles of older versions do."""
    rows = np.random.default_rng(0).random((20, 2))
    pipeline = make_pipeline(SimpleImputer(), LinearRegression()).fit(rows, rows[:, 0])
    if is_broken:
        del pipeline[0]._fill_dtype
    path = folder / "model.pkl"
    path.write_bytes(pickle.dumps(pipeline))
    core = min(os.sched_getaffinity(0))
    request = ProfileRequest(
        members=(
            Member(name="a", model=ModelSource(uri=path.as_uri(), format="SKLearn", allow_pickle=True, **source)),
        ),
        inputs=(TensorSpec(name="x", datatype="FP32", shape=(2,)),),
        outputs=(TensorSpec(name="y", datatype="FP32", shape=(1,)),),
        devices=(Device(name="cpu0", kind="CPU", type="cpu-1", memory_bytes=2**30, cores=(core,)),),
        batch_sizes=(1,),
        quick=True,
    )
    return [record for record in profile(request, folder / "cache") if "seconds" in record]


def test_required_versions_are_checked_first(tmp_path: Path) -> None:
    with pytest.raises(ModelInvalidError, match=rf"1\.0\.2.*{sklearn.__version__}.*requireVersions"):
        profile_model(tmp_path, is_broken=False, trained_with=OLDER, require_versions=True)


def test_failure_names_both_versions(tmp_path: Path) -> None:
    with pytest.raises(ModelInvalidError, match=rf"^trained with scikit-learn 1\.0\.2.*{sklearn.__version__}"):
        profile_model(tmp_path, is_broken=True, trained_with=OLDER)


def test_model_that_works_is_profiled_unless_its_versions_are_required(tmp_path: Path) -> None:
    assert profile_model(tmp_path, is_broken=False, trained_with=OLDER)
