"""Transforms as a user writes them, for an ensemble with the input ``x`` of 4 floats and the output ``y`` of 3.

An item is ``[value, rows, action, seconds]``. Its row ``i`` is filled with ``value + i``, and its result is the mean of
the rows' outputs with the weights ``i + 1``, so that a lost, repeated or misplaced row changes it.
"""

import os
import signal
import time
from enum import IntEnum
from pathlib import Path

import numpy as np

from ensemble_runtime.programs.transforms.base import (
    WAIT,
    BatchTransform,
    InvalidItemError,
    ItemTooLargeError,
    MemberPart,
    Split,
    Transform,
)


class Action(IntEnum):
    NONE = 0
    REJECT = 1
    REJECT_AS_LARGE = 2
    RAISE_IN_MERGE = 3
    WRONG_SHAPE = 4
    CRASH = 5
    CRASH_IN_MERGE = 6
    PROBE = 7
    """Return the output of the last member alone, plus the usual result."""
    KILL = 8


def make_item(value, rows=1, action=Action.NONE, seconds=0.0):
    return np.array([value, rows, action, seconds], np.float32)


def compute_expected(item, offset):
    """Return an item's result on simulated members, the mean of whose indices is `offset`."""
    indices = np.arange(int(item[1]))
    return np.average(item[0] + indices, weights=indices + 1) + offset + np.arange(3) / 3


def declare(class_name, **options):
    """Return the entry of `transforms` for a class of this file."""
    files = {"code": {"uri": Path(__file__).as_uri()}}
    return {"type": "Python", "allowCode": True, "files": files, "options": {"className": class_name, **options}}


def act(action):
    if action == Action.REJECT:
        raise ValueError("x: got a bad item")
    if action == Action.REJECT_AS_LARGE:
        raise ItemTooLargeError("x: got a large item")
    if action == Action.CRASH:
        os._exit(1)
    if action == Action.KILL:
        os.kill(os.getpid(), signal.SIGKILL)


class Ramp(Transform):
    def __init__(self, options, context):
        super().__init__(options, context)
        gate = options.parameters.get("gate")
        while gate and Path(gate).exists():
            time.sleep(0.01)
        if options.parameters.get("fail"):
            raise RuntimeError("no such weights")

    def split(self, item, wanted):
        value, rows, action, seconds = item["x"].tolist()
        time.sleep(seconds)
        act(action)
        return RampSplit(value, int(rows), action, self.context)


class RampSplit(Split):
    def __init__(self, value, rows, action, context):
        self.count = rows
        self.value = value
        self.action = action
        self.member = context.members[-1]
        self.shape = (5,) if action == Action.WRONG_SHAPE else context.parts.inputs[0].shape
        self.total = np.zeros(3)
        self.probe = 0

    def parts(self):
        for index in range(self.count):
            yield {"x": np.full(self.shape, self.value + index, np.float32)}
        if self.action == Action.PROBE:
            yield WAIT
            yield MemberPart({"x": np.zeros(self.shape, np.float32)}, self.member)

    def add(self, index, outputs):
        if self.action == Action.RAISE_IN_MERGE:
            raise KeyError("a bug")
        if self.action == Action.CRASH_IN_MERGE:
            act(Action.CRASH)
        if index == self.count:
            self.probe = outputs["y"]
        else:
            self.total += (index + 1) * outputs["y"].astype(np.float64)

    def finish(self):
        return {"y": self.total / (self.count * (self.count + 1) / 2) + self.probe}


class BatchedRamp(BatchTransform):
    """Treats each item as one row, and appends the size of each batch to the file ``log``."""

    def preprocess(self, inputs):
        items = inputs["x"]
        with Path(self.options.parameters["log"]).open("a") as log:
            print(len(items), file=log)
        time.sleep(float(items[:, 3].max()))
        for action in items[:, 2]:
            act(action)
        return {"x": np.repeat(items[:, :1], 4, axis=1)}

    def postprocess(self, outputs):
        return {"y": -outputs["y"]}


class Identity(BatchTransform):
    """Passes the rows and the outputs on unchanged."""

    def preprocess(self, inputs):
        return inputs


class AddingBatchSize(BatchTransform):
    """Breaks the contract: each row depends on the number of items in its batch."""

    def preprocess(self, inputs):
        return {"x": np.repeat(inputs["x"][:, :1], 4, axis=1) + len(inputs["x"]) - 1}


class CountingMerges(BatchTransform):
    """Returns the number of items that it merges at once, beside the first value of each item."""

    def preprocess(self, inputs):
        return {"x": np.repeat(inputs["x"][:, :1], 4, axis=1)}

    def merge(self, inputs, outputs):
        items = inputs["x"]
        if Action.RAISE_IN_MERGE in items[:, 2]:
            raise KeyError("merge")
        return {"y": np.stack([items[:, 0], outputs["y@b"][:, 0], np.full(len(items), len(items))], axis=1)}


class Repeat(Transform):
    """Predicts any item six times, and returns the mean. That is one row's output only if all had the same version."""

    def split(self, item, wanted):
        return RepeatSplit(item)


class RepeatSplit(Split):
    count = 6

    def __init__(self, item):
        self.item = item
        self.total = 0

    def parts(self):
        for _ in range(self.count):
            yield self.item
            yield WAIT  # so that an update can fall between any two rows

    def add(self, index, outputs):
        self.total += outputs["y"].astype(np.float64)

    def finish(self):
        return {"y": self.total / self.count}


class Reverse(Transform):
    """Returns a file with the bytes of the file ``data`` in reverse order."""

    def split(self, item, wanted):
        if not len(item["data"]):
            raise InvalidItemError("data: got an empty file")
        return ReverseSplit(item["data"])


class ReverseSplit(Split):
    def __init__(self, data):
        self.data = data

    def parts(self):
        yield {"x": np.zeros(4)}

    def add(self, index, outputs):
        pass

    def finish(self):
        return {"reversed": self.data[::-1].tobytes()}
