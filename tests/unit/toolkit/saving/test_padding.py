"""Tokens are padded only if that changes no output, and outputs get their own length back."""

from types import SimpleNamespace

import numpy as np
import pytest

import ensemblectl
from ensemble_runtime.config import DeviceKind
from ensemble_runtime.programs.calls.padder import Padder
from ensemble_runtime.programs.functions.pickled.member import predict_rows
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemblectl.util.manifests.files import read_manifest

RECORDS = [{"text": "a" * length} for length in (3, 7, 20)]


class Masked:
    """Returns a mean, a score for each token, and one for each pair. For `breaks_at` tokens, it ignores the mask."""

    def __init__(self, breaks_at=np.inf):
        self.breaks_at = breaks_at

    def predict(self, ids, mask):
        weights = np.where(mask.sum() == self.breaks_at, 1, mask)
        mean = (np.cos(ids) * weights).sum(axis=1, keepdims=True) / weights.sum(axis=1, keepdims=True)
        return {"mean": mean, "tokens": ids + mean, "pairs": ids[:, None, :] * (ids + mean)[:, :, None]}


class Unmasked:
    def predict(self, ids, mask):
        return np.cos(ids).mean(axis=1)


class LastToken:
    """It finds the end of a text by the ID for padding, as a decoder of transformers does."""

    config = SimpleNamespace(pad_token_id=1)

    def predict(self, ids, mask):
        return np.cos(ids[np.arange(len(ids)), (ids != 1).sum(axis=1) - 1])


def tokenize(record):
    ids = 2 + np.arange(min(len(record["text"]), 40))[None]
    return ids, np.ones_like(ids)


def save(folder, model):
    def predict(record):
        output = model.predict(*tokenize(record))
        return float(np.sum(output["mean"] if isinstance(output, dict) else output))

    report = ensemblectl.save(folder / "saved", {"m": model}, predict=predict, data=RECORDS, verify=False)
    spec = read_manifest(report.manifest).ensemble.spec
    layout = load_chain(spec, fetch_transform_files(spec, folder / "cache")).transforms[0].layout
    return report, spec, layout


class Worker:
    """Calls a model as a worker calls its cell, and records the length of each call."""

    def __init__(self, spec, layout, model, kind=DeviceKind.GPU, flag=None):
        config = SimpleNamespace(
            remotes=(), devices=[SimpleNamespace(kind=kind)], inputs=spec.inputs, members=spec.members
        )
        self.padder = Padder([layout.functions[0].padding], config, flag or memoryview(bytearray(1)))
        self.lengths = []
        self._model = model
        self._layout = layout.members[0]

    def compute(self, rows):
        self.lengths.append(next(iter(rows.values())).shape[1])
        return {f"{name}@m": values for name, values in predict_rows(self._model, self._layout, rows).items()}

    def assert_predicts(self, length, mask_value=1):
        ids, mask = tokenize({"text": "a" * length})
        rows = dict(zip(self._layout.arguments.tensors, (ids, mask_value * mask), strict=True))
        padded = self.padder.pad(rows)
        outputs = self.compute(padded)
        if padded is not rows:
            outputs = self.padder.trim(rows, outputs, lambda: self.compute(rows))
        for name, values in self._model.predict(ids, mask_value * mask).items():
            np.testing.assert_allclose(outputs[f"{name}@m"], values)


@pytest.fixture(scope="module")
def masked(tmp_path_factory):
    return save(tmp_path_factory.mktemp("masked"), Masked())


def test_calls_get_a_few_lengths_and_their_outputs_their_own(masked):
    report, spec, layout = masked
    assert "are padded" in report.padding["m"]
    worker = Worker(spec, layout, Masked())
    for length in (3, 5, 16, 17, 33, 40):
        worker.assert_predicts(length)
    assert worker.lengths == [16, 3, 16, 16, 32, 40, 40]  # the first is also a sample, and 40 is the limit


def test_cpu_cells_and_unusual_masks_get_no_padding(masked):
    _, spec, layout = masked
    on_cpu = Worker(spec, layout, Masked(), DeviceKind.CPU)
    on_cpu.assert_predicts(5)
    on_gpu = Worker(spec, layout, Masked())
    on_gpu.assert_predicts(5, mask_value=2)
    assert on_cpu.lengths == on_gpu.lengths == [5]


def test_live_call_that_padding_changes_stops_it_in_all_workers(masked, caplog):
    _, spec, layout = masked
    flag = memoryview(bytearray(1))
    first, second = (Worker(spec, layout, Masked(breaks_at=5), flag=flag) for _ in range(2))
    first.assert_predicts(5)
    second.assert_predicts(5)
    assert (first.lengths, second.lengths) == ([16, 5], [5])
    assert "stopped padding" in caplog.text


@pytest.mark.lengthy
@pytest.mark.parametrize("model", [Unmasked(), Masked(breaks_at=3)], ids=["any text", "the shortest text"])
def test_model_that_sees_the_padding_gets_none(tmp_path, model):
    report, _, layout = save(tmp_path, model)
    assert layout.functions[0].padding is None
    assert "equal length" in report.padding["m"]


@pytest.mark.lengthy
def test_tokens_are_padded_with_the_id_of_the_config(tmp_path):
    _, _, layout = save(tmp_path, LastToken())
    assert list(layout.functions[0].padding.fills.values()) == [1, 0]
