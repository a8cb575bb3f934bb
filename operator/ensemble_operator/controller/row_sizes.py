"""The rows that ensembles give their models, which tell the ModelProfiles of one from those of another.

An operator of the first release did not note which rows it measured with. What it left counts for those of the oldest
ensemble that has the model, until something was measured for them that says so.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.controller.cluster_state import ClusterState
from ensemble_operator.controller.records import EnsembleRecord
from ensemble_operator.manifests.profiling import RowSize, lacks_row_size


class RowSizes:
    """The rows of the ensembles of a cluster."""

    def __init__(self, cluster: ClusterState, spec_of: Callable[[EnsembleRecord], EnsembleSpec | str]) -> None:
        """`spec_of`: the spec of an ensemble, or what is wrong with it."""
        self._first: dict[tuple[str, str], int] = {}
        """By namespace and digest of a model, the bytes of the rows that the oldest ensemble gives it."""
        asked = {name for name, found in cluster.profiles.items() if any(lacks_row_size(one.document) for one in found)}
        there = [record for record in cluster.ensembles.values() if record.namespace in asked]
        for record in sorted(there, key=lambda record: (record.created, record.name)):
            spec, files = spec_of(record), cluster.files[record.namespace]
            if isinstance(spec, str) or spec.devices.simulated:  # nothing is measured for these
                continue
            for member in spec.members:
                if digest := member.digest or files.get(member.model.uri):
                    self._first.setdefault((record.namespace, digest), spec.row_bytes)

    def of(self, namespace: str, spec: EnsembleSpec, digests: Iterable[str]) -> RowSize:
        """Those of an ensemble whose models have these digests."""
        size = spec.row_bytes
        return RowSize(size, frozenset(one for one in digests if self._first.get((namespace, one), size) != size))
