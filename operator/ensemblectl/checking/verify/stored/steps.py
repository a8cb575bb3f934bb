"""Runs the transforms and the members alone on all stored requests, where a replica has time only for the first."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import Manifest
from ensemble_runtime.checks.comparison import Comparison, StepMismatch
from ensemble_runtime.checks.requests import ClockUse, RowBatch, StoredRequest
from ensemble_runtime.checks.results import PairedValues, decode_texts
from ensemble_runtime.checks.samples import Samples
from ensemble_runtime.checks.tolerances import Tolerance
from ensemble_runtime.commands.messages.replay import ReplayRequest
from ensemble_runtime.commands.table import REPLAY
from ensemble_runtime.config.transforms.base import is_member_output
from ensemblectl.checking.verify.members import find_member_tolerance, remove_transforms, request_members, start_server
from ensemblectl.clients.host.client import run_runtime_command
from ensemblectl.data.item_rows import describe_chain
from ensemblectl.running.local.private_server import OfflineServer


def check_steps(manifest: Manifest, file: Path, samples: Samples) -> list[StepMismatch]:
    """Return the steps that differ from the samples in a file."""
    spec = manifest.ensemble.spec
    mismatches = replay_transforms(spec, file) if spec.transforms else []
    if any(not mismatch.reads_clock for mismatch in mismatches):
        return mismatches
    with start_server(remove_transforms(manifest)) as server:
        return [*mismatches, *list_member_mismatches(compare_members(server, samples), samples.provenance.clock)]


def replay_transforms(spec: EnsembleSpec, file: Path, *, records_results: bool = False) -> list[StepMismatch]:
    """Run the transforms on the requests of a samples file, in a runtime subprocess; see `ReplayRequest`."""
    request = ReplayRequest(**dict(describe_chain(spec)), samples=file, records_results=records_results)
    return list(run_runtime_command(REPLAY, request))


def list_row_batches(requests: Sequence[StoredRequest]) -> Iterator[tuple[RowBatch, list[int]]]:
    """Yield each stored batch, with the position of each row's record among all records."""
    first_record = 0
    for request in requests:
        records = [first_record + item for item in request.list_row_items()]
        for batch in request.batches:
            yield batch, records[: batch.rows]
            records = records[batch.rows :]
        first_record += request.items


def compare_members(
    server: OfflineServer, samples: Samples, tolerance: float | None = None
) -> dict[str, list[Comparison]]:
    """Return the comparison of each output by member, for all stored rows. `tolerance` replaces the members' own."""
    pairs: dict[str, PairedValues] = {}
    for batch, records in list_row_batches(samples.requests):
        inputs = {name: decode_texts(values) for name, values in batch.inputs.items()}
        served = request_members(server.model, inputs)
        for name in filter(is_member_output, batch.outputs):
            paired = pairs.setdefault(name, PairedValues(name.partition("@")[0]))
            for record, expected, actual in zip(records, batch.outputs[name], served[name], strict=True):
                paired.add(record, expected, actual)

    members = {member.name: member for member in server.spec.members}
    comparisons: dict[str, list[Comparison]] = {}
    for name, paired in pairs.items():
        member = members[name.partition("@")[2]]
        allowed = find_member_tolerance(server, member) if tolerance is None else Tolerance(tolerance)
        comparisons.setdefault(member.name, []).append(paired.compare(allowed))
    return comparisons


def list_member_mismatches(comparisons: Mapping[str, Sequence[Comparison]], clock: ClockUse) -> list[StepMismatch]:
    """Return a step for each result of `compare_members` that is a mismatch."""
    mismatches = []
    for name, own in comparisons.items():
        reads_clock = name in clock.members
        for comparison in own:
            if comparison.is_mismatch:
                mismatches.append(StepMismatch.from_comparison(f"member '{name}'", comparison, reads_clock=reads_clock))
    return mismatches
