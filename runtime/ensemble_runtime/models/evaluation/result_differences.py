"""Sums the distances between the results of two versions, key by key; see `config.rollouts.differences`. Pure."""

from __future__ import annotations

import random
import zlib
from bisect import bisect_left, bisect_right, insort
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from ensemble_runtime.config import OutputKind, TensorSpec
from ensemble_runtime.config.rollouts.differences import MAX_KEY_LENGTH, Difference, Measure
from ensemble_runtime.config.transforms.base import ItemSpec
from ensemble_runtime.models.evaluation.agreement import Outputs
from ensemble_runtime.models.evaluation.result_agreement import read_result
from ensemble_runtime.models.evaluation.result_features import (
    FeatureExtractor,
    Features,
    Path,
    ResultFeature,
    list_paths,
)

_WARM_UP_RECORDS = 16
"""The distinct records that show which keys JSON results usually have."""
_RESERVOIR_RECORDS = 512
_MAX_KEYS = 128
_MAX_CLASSES = 128
_MAX_SCALE_VALUES = 256
_NEAR_SHARE = 0.2
"""A change is to a nearby integer if it skips less than this share of the key's distinct values."""
_LABEL_HASHES = 4093
"""So few hashes cannot identify a client's value that a result repeats."""
_SPATIAL_KINDS = (OutputKind.SEGMENTATION, OutputKind.DETECTION, OutputKind.EMBEDDING)

Result = Mapping[str, Any]


class _Identity(NamedTuple):
    key: str
    measure: Measure
    label: int = 0


class _Scale:
    """The first distinct integers of a key, in order."""

    def __init__(self) -> None:
        self._values: list[float] = []

    def add(self, value: float) -> None:
        if len(self._values) < _MAX_SCALE_VALUES and value not in self._values:
            insort(self._values, value)

    def are_near(self, old: float, new: float) -> bool:
        skipped = bisect_left(self._values, max(old, new)) - bisect_right(self._values, min(old, new))
        return skipped < _NEAR_SHARE * len(self._values)


def _can_measure_differences(specs: Sequence[TensorSpec]) -> bool:
    """Return whether the default limits cover these outputs. Masks, tokens, boxes, embeddings and files have rules."""
    for spec in specs:
        has_positions = spec.has_probabilities and len(spec.shape) > 1
        if has_positions or spec.kind in _SPATIAL_KINDS or (isinstance(spec, ItemSpec) and spec.is_file):
            return False
    return True


class DifferenceMeter:
    """Compares two streams of results, of the ensemble or of one member."""

    def __init__(self, specs: Sequence[TensorSpec], member: str = "") -> None:
        self._specs = specs
        self._member = member
        items = [spec for spec in specs if isinstance(spec, ItemSpec)]
        declared = [spec for spec in specs if spec.kind]
        self._json_outputs = {spec.name for spec in items if spec.is_json}
        self._warm_up_records = _WARM_UP_RECORDS if self._json_outputs else 0
        self._path_counts: Counter[Path] = Counter()
        self.usual_keys: set[Path] = set()
        """The keys of JSON results that most records have. Other keys may be a client's values."""
        self._extractor = FeatureExtractor(self.usual_keys, {spec.name for spec in declared if spec.scores})
        self._keys: dict[tuple[str, bool], None] = {}
        self._classes: set[_Identity] = set()
        self._scales: dict[str, _Scale] = defaultdict(_Scale)
        self._reservoir: list[tuple[Features, Features]] = []
        self._records = 0
        self._random = random.Random(0)
        self._sums: dict[_Identity, dict[str, Any]] = defaultdict(lambda: defaultdict(int))

    def compare(
        self, current: Outputs, candidate: Outputs, rows: Sequence[int], repeated: Outputs | None = None
    ) -> list[Difference]:
        """Return the sums of some rows of a batch. `repeated` has the outputs of another run of the current version."""
        if not _can_measure_differences(self._specs):
            return []
        for row in rows:
            result = self._read_result(current, row)
            if self._warm_up_records:
                self._learn_keys(result)
                continue
            old = self._extractor.extract(result)
            new = self._extractor.extract(self._read_result(candidate, row))
            again = old if repeated is None else self._extractor.extract(self._read_result(repeated, row))
            self._add_record(old, new, again)
        differences = []
        for (key, measure, label), sums in self._sums.items():
            name = key[-MAX_KEY_LENGTH:]
            differences.append(Difference(key=name, measure=measure, label=label, member=self._member, **sums))
        self._sums.clear()
        return differences

    def _read_result(self, outputs: Outputs, row: int) -> Result:
        result = read_result(self._specs, outputs, row)
        for spec in self._specs:
            value = result.get(spec.name)
            if spec.kind in (OutputKind.UNCERTAINTY, OutputKind.VARIANCE):
                result.pop(spec.name, None)
            elif spec.kind is OutputKind.BINARY and isinstance(value, np.ndarray | float) and np.size(value) == 1:
                result[spec.name] = np.append(1 - value, value)
        return result

    def _learn_keys(self, result: Result) -> None:
        for output in self._json_outputs:
            self._path_counts.update(list_paths((output,), result.get(output)))
        self._warm_up_records -= 1
        if not self._warm_up_records:
            usual = [path for path, count in self._path_counts.items() if 2 * count > _WARM_UP_RECORDS]
            self.usual_keys.update(usual)

    def _add_record(self, old: Features, new: Features, again: Features) -> None:
        for key in old:
            if len(self._keys) < (1 if self._member else _MAX_KEYS):
                self._keys[key] = None
        if self._reservoir:
            other_old, other_new = self._random.choice(self._reservoir)
            for key in self._keys:
                self._add_presence(key, old, new, again, other_new)
                if key in old and key in new:
                    self._add_class(key[0], old[key], new[key])
                if all(key in features for features in (old, new, again, other_old, other_new)):
                    self._add_distances(key[0], old[key], new[key], again[key], other_old[key], other_new[key])
        self._add_to_reservoir(old, new)

    def _add_to_reservoir(self, old: Features, new: Features) -> None:
        """Keep a uniform sample of all records, because consecutive ones may come from the same client."""
        self._records += 1
        pair = self._select_keys(old), self._select_keys(new)
        position = self._random.randrange(self._records)
        if len(self._reservoir) < _RESERVOIR_RECORDS:
            self._reservoir.append(pair)
        elif position < _RESERVOIR_RECORDS:
            self._reservoir[position] = pair

    def _select_keys(self, features: Features) -> Features:
        return {key: features[key] for key in self._keys if key in features}

    def _add_distances(
        self,
        key: str,
        old: ResultFeature,
        new: ResultFeature,
        again: ResultFeature,
        other_old: ResultFeature,
        other_new: ResultFeature,
    ) -> None:
        distance, shift = old.measure_distance(new)
        varies = old.measure_distance(other_old)[0] > 0 or new.measure_distance(other_new)[0] > 0
        is_other_decision = distance > 0 and old.is_decision and new.is_decision
        sums = self._sums[_Identity(key, old.measure)]
        sums["rows"] += 1
        sums["varying_rows"] += varies or is_other_decision
        sums["unit_rows"] += not self._member and old.is_in_unit_interval
        sums["paired"] += distance
        sums["squares"] += distance**2
        sums["shift"] += shift
        sums["unpaired"] += old.measure_distance(other_new)[0]
        if not self._member:
            sums["unpaired"] += old.measure_margin(other_new)
        if again is not old:
            sums["noise"] += old.measure_distance(again)[0]

    def _add_presence(
        self, key: tuple[str, bool], old: Features, new: Features, again: Features, other_new: Features
    ) -> None:
        paired, noise, unpaired = ((key in old) != (key in features) for features in (new, again, other_new))
        is_part = key[0].endswith(("]", ")"))  # the length of a list or a text varies with its content
        if (paired or unpaired) and not is_part and not self._member:
            sums = self._sums[_Identity(key[0], Measure.PRESENCE)]
            sums["rows"] += 1
            sums["varying_rows"] += 1
            sums["paired"] += paired
            sums["squares"] += paired
            sums["unpaired"] += unpaired
            sums["noise"] += noise

    def _add_class(self, key: str, old: ResultFeature, new: ResultFeature) -> None:
        if old.label is None or self._member:
            return
        are_integers = old.measure is Measure.INTEGERS and len(old.values) == len(new.values) == 1
        if are_integers:
            self._scales[key].add(float(old.values[0]))
        identity = _Identity(key, Measure.CLASS, zlib.crc32(ascii(old.label).encode()) % _LABEL_HASHES)
        is_new = identity not in self._classes
        if is_new and sum(known.key == key for known in self._classes) >= (_MAX_CLASSES - len(self._classes)):
            return  # a key with IDs must leave entries for the others
        self._classes.add(identity)
        is_lost = old.label != new.label
        sums = self._sums[identity]
        sums["rows"] += 1
        sums["unpaired"] += 1
        sums["paired"] += is_lost
        sums["squares"] += is_lost
        if is_lost and are_integers:
            sums["near_rows"] += self._scales[key].are_near(float(old.values[0]), float(new.values[0]))
