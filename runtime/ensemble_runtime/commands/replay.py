"""`ensemble-runtime replay`: checks the transforms on all requests of a samples file, or records their results."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

from ensemble_runtime.checks.comparison import StepMismatch
from ensemble_runtime.checks.requests import ClockUse, Provenance, StoredRequest
from ensemble_runtime.checks.samples import Samples, read_samples, write_samples
from ensemble_runtime.commands.messages.replay import ReplayRequest
from ensemble_runtime.data.storage.cache import FetchedModel
from ensemble_runtime.programs.transforms.chain import Chain
from ensemble_runtime.programs.transforms.registry import fetch_transform_files, load_chain
from ensemble_runtime.programs.verification.clock import ClockWatch
from ensemble_runtime.programs.verification.digests import hash_transforms
from ensemble_runtime.programs.verification.replay import Replay
from ensemble_runtime.programs.verification.transforms import TransformCheck

_REPETITIONS = 16
"""A random flip with a probability of one half goes unnoticed once in 65,000 recordings."""


def replay_requests(request: ReplayRequest, cache: Path) -> Iterator[StepMismatch]:
    """Yield the mismatches. After a recording, they show that the transforms do not repeat their own results.

    Raises:
        EnsembleError: A transform cannot be loaded, or the file cannot be read or written.
    """
    files = fetch_transform_files(request, cache)
    if request.records_results:
        write_samples(request.samples, _record(request, files))
    samples = read_samples(request.samples)
    check = TransformCheck(load_chain(request, files), samples.provenance.clock)
    requests = list(samples.requests)
    if request.records_results and _runs_code(request):
        requests *= math.ceil(_REPETITIONS / len(requests))
    for stored in requests:
        check.add(stored)
    yield from check.list_mismatches()


def _runs_code(request: ReplayRequest) -> bool:
    return any(transform.parse_options().runs_code for transform in request.transforms)


def _record(request: ReplayRequest, files: Mapping[str, FetchedModel]) -> Samples:
    samples = read_samples(request.samples)
    watch = ClockWatch()
    # A transform may read the date once, when it is loaded.
    with watch.observe(ignores_packages=True) if _runs_code(request) else nullcontext():
        chain = load_chain(request, files)
    Replay(chain, samples.requests[0]).run()  # lazy imports must not count as the transform's code
    with watch.observe():
        requests = [_add_results(chain, stored) for stored in samples.requests]

    clock = ClockUse()
    if watch.has_read_clock:  # the steps of a transform share their state
        clock = ClockUse(inputs=tuple(spec.name for spec in chain.row_signature.inputs), results=True)
    digests = {key: file.sha256 for key, file in files.items()}
    return replace(samples, requests=requests, provenance=Provenance(hash_transforms(request, digests), clock=clock))


def _add_results(chain: Chain, stored: StoredRequest) -> StoredRequest:
    replay = Replay(chain, stored)
    replay.run()
    results = {}
    for spec in chain.signature.outputs:
        # The bytes of an encoded file vary with the version of its compressor.
        if spec.name in replay.results and not spec.media_types:
            results[spec.name] = replay.results[spec.name].copy()
    return replace(stored, results=results)
