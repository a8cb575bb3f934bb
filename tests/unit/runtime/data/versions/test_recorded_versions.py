"""The versions of training are read from real files without loading them, and only exact pins are accepted."""

from __future__ import annotations

import pickle
import random
import re
from pathlib import Path
from typing import Any

import cloudpickle
import joblib
import numpy as np
import pytest
import sklearn
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import ValidationError
from sklearn.linear_model import LinearRegression
from sklearn.preprocessing import FunctionTransformer

from ensemble_runtime.config import Cell, Device, Member, ModelSource, RuntimeConfig, TensorSpec
from ensemble_runtime.config.model_description import DescriptionRequest
from ensemble_runtime.config.pins import parse_requirements
from ensemble_runtime.data import saved_objects
from ensemble_runtime.data.versions.files import read_file_versions
from ensemble_runtime.data.versions.installed import describe_mismatch
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.members.loader import load_member
from ensemble_runtime.server.supervise.supervisor import fetch_models
from ensemble_runtime.util.optional_dependencies import import_library
from ensemblectl.importing.describe.models import describe
from ensemblectl.importing.describe.sources import resolve_source

INSTALLED = (f"scikit-learn=={sklearn.__version__}",)
ROWS = np.random.default_rng(0).random((20, 2))
CPU = Device(name="cpu0", kind="CPU", type="cpu-1", memory_bytes=2**30, cores=(0,))
NOT_PINS = [
    "numpy>=1.26",
    "numpy==1.*",
    "numpy[extra]==1.26",
    "numpy==1.26; os_name == 'posix'",
    "numpy==1.26 --no-binary numpy",
    "numpy @ https://example.com/numpy.whl",
    "--index-url==1",
    "-r other.txt",
    "./folder==1",
    "numpy===1",
]


def fit_model() -> LinearRegression:
    return LinearRegression().fit(ROWS, ROWS[:, 0])


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "model.pkl"


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_every_pickle_protocol_is_read(file: Path, protocol: int) -> None:
    file.write_bytes(pickle.dumps(fit_model(), protocol))
    assert read_file_versions(file) == INSTALLED


@pytest.mark.parametrize("compression", [0, "zlib", "gzip", "bz2", "lzma", "xz"])
def test_joblib_is_read_in_any_chunks_and_damage_raises_nothing(
    file: Path, compression: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    joblib.dump(fit_model(), file, compress=compression)
    content = file.read_bytes()
    for size in (3, 17, 100, 2**20):
        monkeypatch.setattr(saved_objects, "_CHUNK_BYTES", size)
        assert read_file_versions(file) == INSTALLED

    generator = random.Random(0)
    for _ in range(30):
        damaged = bytearray(content[: generator.randrange(1, len(content))])
        damaged[generator.randrange(len(damaged))] = generator.randrange(256)
        file.write_bytes(damaged)
        assert len(read_file_versions(file)) <= 1


def test_frame_may_end_anywhere_near_the_version(file: Path) -> None:
    model = LinearRegression()
    for size in range(2**16 - 250, 2**16 - 100, 3):
        model.padding = "x" * size
        file.write_bytes(pickle.dumps(model))
        assert read_file_versions(file) == INSTALLED


def test_pickle_is_not_run(file: Path, tmp_path: Path) -> None:
    class Trap:
        def __reduce__(self) -> Any:
            return Path.touch, (tmp_path / "ran",)

    file.write_bytes(pickle.dumps([Trap(), fit_model()]))
    assert read_file_versions(file) == INSTALLED
    assert not (tmp_path / "ran").exists()


@pytest.mark.lengthy
def test_skops_file_is_read(file: Path) -> None:
    import_library("skops.io").dump(fit_model(), file)
    assert read_file_versions(file) == INSTALLED


@pytest.mark.lengthy
def test_only_the_pickle_of_xgboost_depends_on_its_version(file: Path) -> None:
    import xgboost

    model = xgboost.XGBRegressor(n_estimators=2, n_jobs=1).fit(ROWS, ROWS[:, 0])
    joblib.dump(model, file)
    model.save_model(file.with_suffix(".ubj"))

    assert read_file_versions(file) == (f"xgboost=={xgboost.__version__}",)
    assert describe_mismatch(read_file_versions(file)) is None
    assert read_file_versions(file.with_suffix(".ubj")) == ()


@pytest.mark.parametrize("has_code", [False, True])
def test_python_of_an_mlflow_model_matters_only_for_bytecode(file: Path, has_code: bool) -> None:
    file.write_bytes(cloudpickle.dumps(FunctionTransformer(lambda x: x) if has_code else fit_model()))
    file.with_name("MLmodel").write_text(
        "flavors: {sklearn: {pickled_model: model.pkl}, python_function: {python_version: 3.10.13}}"
    )
    lines = ["mlflow==2.9.2", "cloudpickle==2.2.1", "NumPy == 1.24.4  # old", "scikit_learn==1.0", "-e ."]
    file.with_name("requirements.txt").write_text("\r\n".join(lines))

    (model,) = resolve_source(str(file.parent))
    pins = read_file_versions(file, model.trained_with)

    assert set(pins) - {"cloudpickle==2.2.1"} == {"numpy==1.24.4", "python==3.10", *INSTALLED}
    assert "[5]" in model.notes[0]
    assert ("python 3.10" in (describe_mismatch(pins) or "")) is has_code


@pytest.mark.lengthy
def test_version_that_a_pickle_shares_with_an_attribute_is_found_on_load(file: Path) -> None:
    model = fit_model()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sklearn.base, "__version__", "1.5.2")
        model.saved_with = sklearn.base.__version__
        joblib.dump(model, file)

    (described,) = describe(DescriptionRequest(files=(str(file),), allow_pickle=True), file.parent / "cache")

    assert described.signature.trained_with == ("scikit-learn==1.5.2",)


@pytest.mark.lengthy
def test_load_error_names_both_versions(file: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sklearn.base, "__version__", "1.5.2")
        file.write_bytes(pickle.dumps(fit_model()).replace(b"._base", b"._gone"))

    (described,) = describe(DescriptionRequest(files=(str(file),), allow_pickle=True), file.parent / "cache")

    assert re.search(f"1.5.2.*{sklearn.__version__}.*--training-env.*_gone", described.refused)

    member = Member(name="old", model=ModelSource(uri=file.as_uri(), format="SKLearn", allow_pickle=True))
    tensors = (TensorSpec(name="x", datatype="FP32", shape=(2,)),)
    with pytest.raises(ModelInvalidError, match=f"'old'.*1.5.2.*{sklearn.__version__}"):
        load_member(member, file, tensors, tensors, CPU)


def test_runtime_warns_once_for_members_without_a_record(file: Path, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sklearn.base, "__version__", "1.5.2")
        joblib.dump(fit_model(), file)
    source = ModelSource(uri=file.as_uri(), format="SKLearn", allow_pickle=True)
    config = RuntimeConfig(
        name="old",
        members=[Member(name=name, model=source) for name in "ab"],
        inputs=[TensorSpec(name="x", datatype="FP32", shape=(2,))],
        outputs=[TensorSpec(name="y", datatype="FP32", shape=(1,))],
        devices=[CPU],
        cells=[Cell(device=CPU.name, member=name, batch_size=1) for name in "ab"],
    )

    fetch_models(config, file.parent / "cache")

    (warning,) = [message for message in caplog.messages if "1.5.2" in message]
    assert warning.startswith("a, b:") and sklearn.__version__ in warning


@pytest.mark.parametrize("line", NOT_PINS)
def test_only_a_name_and_a_version_are_accepted(line: str) -> None:
    assert parse_requirements(line) == ((), [1])
    with pytest.raises(ValidationError, match="trained_with"):
        ModelSource(uri="file:///model.pkl", format="SKLearn", trained_with=(line,))


@settings(deadline=None)
@given(st.lists(st.sampled_from(["numpy", "==", "==1.2", "\n", *" -_.@/;#+[1"]), max_size=8).map("".join))
def test_no_text_yields_an_option_or_a_location(text: str) -> None:
    pins, _ = parse_requirements(text)
    assert all(re.fullmatch(r"\w[\w-]*==[\d.]+", pin) for pin in pins)
