"""Finds out whether functions keep state or are random, by running records again.

A cache and a lazily loaded model settle: the same records leave the same objects behind each time. A counter does not.
Results that differ are random only if the code has drawn random numbers, and nothing else has changed. Otherwise they
count as the effect of a state, even of one that a library hides, because one worker is right in both cases.
"""

from __future__ import annotations

import itertools
import pickle
import random
import sqlite3
import sys
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any

import numpy as np
import pandas

from ensemble_runtime.programs.functions.process.generators import is_seeded, list_generators
from ensemble_runtime.programs.verification.clock import use_profile_function
from ensemblectl.saving.running.ledger import RunLedger
from ensemblectl.saving.running.state_walk import CONTAINERS, StateWalk, is_scalar, list_items
from ensemblectl.util.messages import format_names

_MAX_HASHED_VALUES = 2**22
"""A larger array or table holds weights or reference data, and only its shape counts."""

_MIN_REPEATED_RUNS = 8
"""Each is repeated twice, so a flip with a probability of one half goes unnoticed once in 65,000 saves."""
_FURTHER_RUNS_SECONDS = 0.25
REPETITION_SECONDS = 10.0

RepeatRun = Callable[[int], bool]
"""Repeats the run at an index, and returns whether its results are the same."""
_Digests = Counter[str]
"""By the name of each variable."""


class RepetitionWatch:
    """Enters the state and the randomness of some functions in a ledger."""

    def __init__(self, list_roots: Callable[[], Iterable[Any]], ledger: RunLedger, subject: str) -> None:
        """`list_roots` returns the functions, or the modules of a project. `subject` names them in messages."""
        self._list_roots = list_roots
        self._ledger = ledger
        self._subject = subject
        self._loaded = _Digests()
        self._has_drawn = False

    def mark_loaded(self) -> None:
        """Note the state after the first record, which may have loaded the models."""
        self._loaded = self._compute_digests()

    def repeat_twice(self, repeat: RepeatRun, count: int, seconds: float = REPETITION_SECONDS) -> None:
        """Repeat as many runs as the time allows, and then the same ones again, after which a cache is as it was."""
        started = time.monotonic()
        indices = []
        differing = []
        for index in itertools.islice(itertools.cycle(range(count)), max(count, _MIN_REPEATED_RUNS)):
            indices.append(index)
            if not repeat(index):
                differing.append(index)
            limit = seconds / 2 if len(indices) < _MIN_REPEATED_RUNS else _FURTHER_RUNS_SECONDS
            if time.monotonic() - started > limit:
                break
        with self._observe_state():
            differing += [index for index in indices if not repeat(index)]
        if differing:
            with self._observe_draws():
                repeat(differing[-1])
            self._add_other_result()

    def repeat_once(self, repeat: RepeatRun, index: int) -> None:
        """Repeat only the latest run, for functions whose side effects allow no more."""
        with self._observe_state(), self._observe_draws():
            is_same = repeat(index)
        if not is_same:
            self._add_other_result()

    @contextmanager
    def _observe_state(self) -> Iterator[None]:
        """Observe a block that repeats the latest records, in the same order."""
        before = self._compute_digests()
        yield
        changed = _list_changed(before, self._compute_digests())
        if changed:
            self._ledger.add_state(f"{self._subject} keeps changing {changed}")

    def assume_state(self) -> None:
        """Count any change since `mark_loaded` as state, for functions that must not run again."""
        changed = _list_changed(self._loaded, self._compute_digests())
        if changed:
            self._ledger.add_state(f"{self._subject} changes {changed}")

    @contextmanager
    def _observe_draws(self) -> Iterator[None]:
        """Note whether the block draws random numbers."""

        def handle_call(frame: FrameType, event: str, _: Any) -> None:
            # NumPy also gets the seed of a new generator from this module.
            self._has_drawn |= event == "call" and frame.f_globals is vars(random)

        generators = [*list_generators(), *_list_global_generators()]
        before = list(map(_hash_generator, generators))
        with use_profile_function(handle_call):
            yield
        self._has_drawn |= before != list(map(_hash_generator, generators))

    def _add_other_result(self) -> None:
        """Enter that a record has got another result than before. `_observe_draws` must have seen it run."""
        self._ledger.has_repeatable_results = False
        self.assume_state()
        if self._has_drawn:
            self._ledger.add_inner_effect(f"{self._subject} is random")
        else:
            self._ledger.add_state(f"the result of {self._subject} changes when a record is repeated")

    def _compute_digests(self) -> _Digests:
        digests = _Digests()
        for name, value in StateWalk().walk(self._list_roots()):
            with suppress(Exception):  # a proxy's own methods may raise anything, and a thread may change a container
                digests[name] += hash(_describe_value(value))
        return digests


def _list_changed(before: _Digests, after: _Digests) -> str:
    names = sorted(name for name in {*before, *after} if before[name] != after[name])
    return format_names(f"`{name}`" if name else "its own attributes" for name in names)


def _describe_value(value: Any) -> Any:
    """Return a hashable value for the content of an object, without the other objects that it refers to."""
    owner = type(value)
    if is_scalar(value):
        return _describe_item(value)
    if issubclass(owner, CONTAINERS):
        return _describe_container(value)
    if owner is itertools.count:
        return repr(value)
    if issubclass(owner, sqlite3.Connection):
        return _count_changes_in_memory(value)
    if issubclass(owner, np.ndarray | pandas.DataFrame | pandas.Series) or _is_buffer(value):
        return _describe_array(value)
    generator = _find_seeded_generator(value)
    return 0 if generator is None else _hash_generator(generator)


def _describe_item(value: Any) -> Any:
    return value if is_scalar(value) and value == value else None


def _describe_container(container: Any) -> Any:
    items = list_items(container)
    if isinstance(container, dict):
        return len(container), frozenset((key, _describe_item(value)) for key, value in items)
    if isinstance(container, set | frozenset):
        return len(container), frozenset(items)
    return len(container), tuple(map(_describe_item, items))


def _count_changes_in_memory(connection: sqlite3.Connection) -> int:
    """All workers share a database in a file."""
    cursor = sqlite3.Cursor(connection)  # unlike the connection's own, it has no row factory
    has_file = any(file for _, _, file in cursor.execute("PRAGMA database_list").fetchall())
    return 0 if has_file else connection.total_changes


def _is_buffer(value: Any) -> bool:
    """Return whether a value is a tensor of torch on the CPU, and not a weight."""
    torch = sys.modules.get("torch")
    return torch is not None and type(value) is torch.Tensor and value.is_cpu


def _describe_array(values: Any) -> Any:
    if np.prod(values.shape) > _MAX_HASHED_VALUES:
        return tuple(values.shape)
    if isinstance(values, pandas.DataFrame | pandas.Series):
        values = pandas.util.hash_pandas_object(values).to_numpy()
    elif not isinstance(values, np.ndarray):
        values = np.from_dlpack(values.detach())  # unlike `numpy`, DLPack does not forbid resizing the tensor later
    return values.shape, None if values.dtype.hasobject else zlib.crc32(values.tobytes())


def _find_seeded_generator(value: Any) -> Any:
    """Return the generator in an object, if all workers would draw the same numbers from it."""
    owner = type(value)
    torch = sys.modules.get("torch")
    if torch is not None and owner is torch.Generator:
        return None if value is torch.default_generator else value  # a new one has a fixed seed
    if issubclass(owner, np.random.Generator | np.random.RandomState) and value is not np.random.mtrand._rand:
        value = value._bit_generator
    is_generator = issubclass(type(value), random.Random | np.random.BitGenerator)
    return value if is_generator and is_seeded(value) else None


def _list_global_generators() -> list[Any]:
    """The collector does not list those of torch, or any that `gc.freeze` has hidden."""
    generators = [vars(random)["_inst"], np.random.mtrand._rand._bit_generator]
    torch = sys.modules.get("torch")
    return generators if torch is None else [*generators, torch.default_generator, *torch.cuda.default_generators]


def _hash_generator(generator: Any) -> int:
    if isinstance(generator, random.Random):
        return hash(generator.getstate())
    if isinstance(generator, np.random.BitGenerator):
        return hash(pickle.dumps(generator.state))
    return hash(generator.get_state().numpy().tobytes())
