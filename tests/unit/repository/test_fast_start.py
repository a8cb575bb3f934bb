"""Work that a start skips: probes that an earlier start has passed, and imports that it does not need."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from ensemble_runtime.config import Datatype, Device, DeviceKind, Member, ModelSource, TensorSpec
from ensemble_runtime.data.storage.artifacts import FOLDER_VARIABLE, ArtifactCache
from ensemble_runtime.models.backends.base import Array
from ensemble_runtime.models.engines.tuning_cache import CACHE_BYTES, TuningCache
from ensemble_runtime.models.members import validation
from ensemble_runtime.models.members.loader import list_needless_modules, preload_modules
from ensemble_runtime.server.shm.rings import SharedText


class Counting:
    def __init__(self, *, mixes_rows: bool) -> None:
        self.calls, self._mixes_rows = 0, mixes_rows
        self.rows = 0

    def predict(self, inputs: Sequence[Array]) -> list[Array]:
        self.calls += 1
        self.rows += len(inputs[0])
        return [inputs[0] + self._mixes_rows * inputs[0].mean(axis=0)]


@pytest.mark.parametrize("mixes_rows", [False, True])
def test_row_independence_is_probed_again_only_after_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mixes_rows: bool
) -> None:
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "cache"))
    monkeypatch.setattr(validation, "_SLOW_PROBE_SECONDS", 0)
    (path := tmp_path / "m.onnx").write_bytes(b"weights")
    member = Member(name="m", model=ModelSource(uri=path.as_uri(), format="ONNX"))
    inputs = [TensorSpec(name="x", datatype=Datatype.FP32, shape=(3,))]
    device = Device(name="cpu0", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=1)
    first, second = Counting(mixes_rows=mixes_rows), Counting(mixes_rows=mixes_rows)
    for model in (first, second):
        found = validation.ensure_row_independence(member, model, inputs, device, artifacts=ArtifactCache(path))
        assert (found is not model) is mixes_rows
    assert first.calls and second.calls == (first.calls if mixes_rows else 0)


def load_postponed(model: object) -> object:
    member = Member(name="m", model=ModelSource(uri="file:///m.onnx", format="ONNX"))
    inputs = [TensorSpec(name="x", datatype=Datatype.FP32, shape=(3,))]
    device = Device(name="cpu0", kind=DeviceKind.CPU, type="cpu-1", memory_bytes=1)
    cache = TuningCache(SharedText(memoryview(bytearray(CACHE_BYTES))))
    cache.mark_postponed()
    return validation.ensure_row_independence(member, model, inputs, device, cache)


def charge_calls(monkeypatch: pytest.MonkeyPatch, model: Counting, call_seconds: float, row_seconds: float) -> None:
    """Replace the clock with the cost of the model's calls so far."""
    monkeypatch.setattr(validation, "read_cpu_time", lambda: model.calls * call_seconds + model.rows * row_seconds)


@pytest.mark.parametrize(("row_seconds", "calls"), [(0.1, 2), (18, 1)])
def test_slow_model_runs_single_rows_until_it_is_probed(
    monkeypatch: pytest.MonkeyPatch, row_seconds: float, calls: int
) -> None:
    model = Counting(mixes_rows=True)
    charge_calls(monkeypatch, model, 0, row_seconds)
    rows = np.arange(12, dtype=np.float32).reshape(4, 3)

    served = load_postponed(model)

    assert model.calls == calls
    np.testing.assert_array_equal(served.predict([rows])[0], 2 * rows)


@pytest.mark.parametrize("call_seconds", [0, 0.5])
def test_model_with_fast_rows_keeps_its_batches_while_autotuning_is_postponed(
    monkeypatch: pytest.MonkeyPatch, call_seconds: float
) -> None:
    model = Counting(mixes_rows=False)
    charge_calls(monkeypatch, model, call_seconds, 0.001)

    assert load_postponed(model) is model


def test_slow_model_that_rejects_single_rows_is_probed_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    class Traced:
        def predict(self, inputs: Sequence[Array]) -> list[Array]:
            return [inputs[0].reshape(4, 3)]

    monkeypatch.setattr(validation, "_SLOW_ROW_SECONDS", 0)
    row = np.float32([[1, 2, 3]])

    np.testing.assert_array_equal(load_postponed(Traced()).predict([row])[0], row)


@pytest.mark.parametrize(
    ("formats", "hidden"),
    [
        (["LightGBM", "XGBoost", "ONNX"], ("sklearn",)),
        (["LightGBM", "SKLearn"], ()),
        (["XGBoost", "Python"], ()),
        (["ONNX"], ()),
    ],
)
def test_scikit_learn_is_hidden_only_from_plain_boosters(formats: list[str], hidden: tuple[str, ...]) -> None:
    members = [Member.model_construct(model=ModelSource.model_construct(format=name)) for name in formats]
    assert list_needless_modules(members) == hidden


@pytest.mark.lengthy
def test_boosters_predict_without_scikit_learn_which_can_be_imported_later() -> None:
    program = """
import sys
import numpy as np
from ensemble_runtime.util.optional_dependencies import preload

preload(["lightgbm", "xgboost"], ["sklearn"])
import lightgbm, xgboost

rows = np.arange(100.0)[:, None]
lightgbm.train({"verbose": -1, "num_threads": 1}, lightgbm.Dataset(rows, rows[:, 0]), 1).predict(rows)
xgboost.train({"nthread": 1}, xgboost.DMatrix(rows, rows[:, 0]), 1).inplace_predict(rows)
assert "sklearn" not in sys.modules
import sklearn
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.lengthy
def test_scikit_learn_format_does_not_import_torch() -> None:
    program = """
import sys
from ensemble_runtime.models.members.loader import format_modules
from ensemble_runtime.util.optional_dependencies import preload

preload(format_modules(["SKLearn"]))
assert "skops.io" in sys.modules
assert "torch" not in sys.modules
assert None not in sys.modules.values()
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.lengthy
def test_supervisor_can_fork_before_the_http_server_is_imported() -> None:
    program = "import sys, ensemble_runtime.__main__, ensemble_runtime.commands.serve; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", program], text=True).split()

    assert "ensemble_runtime.server.supervise.supervisor" in modules
    assert {"aiohttp", "fsspec", "prometheus_client", "uvloop"}.isdisjoint(modules)


@pytest.mark.parametrize(("allow_pickle", "needs_skops"), [([True], False), ([False], True), ([True, False], True)])
def test_skops_is_preloaded_unless_all_estimators_are_pickles(allow_pickle: list[bool], needs_skops: bool) -> None:
    sources = [ModelSource(uri="file:///m", format="SKLearn", allow_pickle=each) for each in allow_pickle]

    modules = preload_modules(Member(name="m", model=source) for source in sources)

    assert ("skops.io" in modules) is needs_skops
    assert "sklearn.ensemble" in modules
