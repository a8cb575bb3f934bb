"""Any argument of a member survives its three tensors, and those are never more than data."""

from __future__ import annotations

import pickle
from collections import Counter, defaultdict
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from http import HTTPStatus
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
from PIL import Image
from scipy import sparse

from ensemble_runtime.programs.functions.layout import Structure
from ensemble_runtime.programs.functions.serialization.tensors import pack_tensors
from ensemble_runtime.programs.functions.structures import flatten_arguments, rebuild, serialize


def send(value):
    classes = {}
    tensors = serialize(*flatten_arguments(value), classes)
    lengthened = [np.concatenate([values, values]) for values in tensors]
    return rebuild(Structure(kind="serialized", classes=tuple(classes.values())), lengthened)


@pytest.mark.parametrize(
    "value",
    [
        None,
        "café",
        (0, False, 0.1, 2**70, b"\0\1"),
        [[1, 2], [3], []],
        [1, "one"],
        {(0, 1): {"a", "b"}},
        [np.zeros((2, 0), np.int64), np.array([2**62 + 1]), np.float16([0.1]), np.array(0.1), np.array([1j])],
        (np.array(["a", "bc"]), np.array([None, "a"]), np.array(["2024-01-02"], "datetime64[D]")),
        (date(2024, 1, 2), Decimal("0.10"), SimpleNamespace(status=HTTPStatus.OK)),
        SimpleNamespace(counts=Counter("aab"), lists=defaultdict(list, a=[0.5]), x=np.eye(3).T[::2], y=np.float32(2)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_value_keeps_its_types(value):
    assert repr(send(value)) == repr(value)


def test_table_keeps_its_dtypes_and_its_index():
    columns = {"x": [0.5, np.nan], "n": pd.array([1, None]), "kind": pd.Categorical(["b", "a"]), "text": ["a", None]}
    frame = pd.DataFrame(columns, pd.date_range("2024-03-30", periods=2, tz="Europe/Paris"))
    pd.testing.assert_frame_equal(send(frame), frame)
    series = frame.set_index(["kind", "n"]).x
    pd.testing.assert_series_equal(send(series), series)


def test_objects_of_libraries_and_cycles():
    graph = SimpleNamespace(photo=Image.new("RGB", (3, 2), "red"), edges=sparse.eye(3, format="csr"))
    graph.owner = graph
    received = send(graph)
    assert received.owner is received
    assert received.photo == graph.photo
    assert (received.edges != graph.edges).nnz == 0


@dataclass(frozen=True, slots=True)
class Clip:
    samples: np.ndarray

    def count(self):
        return len(self.samples)


def test_dataclass_keeps_its_methods():
    assert send(Clip(np.ones(3))).count() == 3


def test_photo_does_not_depend_on_the_format_of_its_file(tmp_path):
    Image.new("RGB", (3, 2), "red").save(tmp_path / "photo.png")
    with Image.open(tmp_path / "photo.png") as photo:
        assert type(send(photo)) is Image.Image


def test_function_cannot_travel():
    with pytest.raises(TypeError, match="got a builtin_function"):
        send([np.ones(1), len])


def test_class_that_the_archive_lacks_is_not_created():
    tensors = serialize(*flatten_arguments(SimpleNamespace(x=1)))
    with pytest.raises(TypeError, match="SimpleNamespace, unlike for the sample"):
        rebuild(Structure(kind="serialized", classes=(date,)), tensors)


def test_only_a_class_is_called():
    with pytest.raises(TypeError, match="expected a class"):
        rebuild(Structure(kind="serialized"), pack_tensors(["call", "print"], []))


class PickledState:
    def __getstate__(self):
        return pickle.dumps(date(2024, 1, 2))

    def __setstate__(self, state):
        self.day = pickle.loads(state)


def test_class_of_the_archive_cannot_unpickle_its_state():
    with pytest.raises(TypeError, match="unpickles its state"):
        send(PickledState())
    assert pickle.loads(pickle.dumps(PickledState())).day.year == 2024  # an archive still loads


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (lambda _: pickle.dumps(np.arange(9)), "no header"),
        (lambda content: content.replace(b'"<i8"', b'"|O" '), "array of object"),
        (lambda content: content[:-16], "truncated"),
    ],
)
def test_other_bytes_are_rejected(change, cause):
    content, *floats = serialize(*flatten_arguments(np.arange(9)))
    with pytest.raises(ValueError, match=cause):
        rebuild(Structure(kind="serialized"), [np.frombuffer(change(content.tobytes()), np.uint8), *floats])
