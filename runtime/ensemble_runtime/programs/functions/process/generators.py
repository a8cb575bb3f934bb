"""Gives each worker of saved functions random numbers of its own.

A generator that a program creates without a seed is copied by a fork and by a pickle, so all copies would draw the same
IDs. Each worker therefore seeds it again. A generator with the user's own seed stays as it is, because the code may
rely on its numbers. If every record advances it, `save` reports it as state, and the program gets one worker.
"""

from __future__ import annotations

import gc
import random
import sys
import weakref
from collections.abc import Iterable
from typing import Any

_MIN_DRAWN_ENTROPY = 2**96
"""NumPy draws 128 bits for a generator without a seed, and keeps them where it would keep the user's seed."""

_seed_generator = random.Random.seed
_seeded: weakref.WeakSet[random.Random] = weakref.WeakSet()


def watch_seeds() -> None:
    """Record from now on which instances of `random.Random` get a seed. They do not keep it themselves."""
    random.Random.seed = _record_seed  # type: ignore[method-assign]


def _record_seed(self: random.Random, a: Any = None, version: int = 2) -> None:
    _seed_generator(self, a, version)
    if a is None:
        _seeded.discard(self)
    else:
        _seeded.add(self)


def list_generators() -> list[Any]:
    """Return the instances of `random.Random` and the bit generators of NumPy in this process."""
    classes: tuple[type, ...] = (random.Random,)
    if "numpy.random" in sys.modules:
        classes += (sys.modules["numpy.random"].BitGenerator,)
    # Types are tested with `type`, because `isinstance` runs the code of proxies.
    generators = [value for value in gc.get_objects() if issubclass(type(value), classes)]
    return [generator for generator in generators if not isinstance(generator, random.SystemRandom)]


def is_seeded(generator: Any) -> bool:
    """Return whether one of `list_generators` is known to have the user's own seed."""
    if isinstance(generator, random.Random):
        return generator in _seeded
    entropy = getattr(generator._seed_seq, "entropy", None)  # the legacy seeding of `RandomState` leaves none
    return not isinstance(entropy, int) or entropy < _MIN_DRAWN_ENTROPY


def list_unseeded_generators() -> list[Any]:
    """Return those that `reseed_generators` may change. Python itself seeds its global one again after a fork."""
    generators = [generator for generator in list_generators() if generator is not vars(random)["_inst"]]
    return [generator for generator in generators if not is_seeded(generator)]


def reseed_generators(generators: Iterable[Any]) -> None:
    """Seed generators from the operating system."""
    for generator in generators:
        if isinstance(generator, random.Random):
            generator.seed()
        else:
            generator.state = type(generator)().state
