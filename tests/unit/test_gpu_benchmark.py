"""The parts of `make bench NAME=gpu` that can be tested without a GPU."""

from __future__ import annotations

import importlib
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.engines.channels_last import optimize_convolutions

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def modules() -> Iterator[dict[str, ModuleType]]:
    """Import the benchmark's modules from the root of the repository, as `python -m` does."""
    names = ("gpu", "gpu_cases", "gpu_http", "gpu_load", "gpu_stacking")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(ROOT)
        yield {name: importlib.import_module(f"benchmarks.gpu.{name}") for name in names}


@given(bodies=st.lists(st.binary(max_size=40), max_size=5), cuts=st.lists(st.integers(1, 30), min_size=1))
def test_messages_are_reassembled_from_any_chunks(
    modules: dict[str, ModuleType], bodies: list[bytes], cuts: list[int]
) -> None:
    heads = [b"POST /predict HTTP/1.1\r\nContent-Length: %d\r\n\r\n" % len(body) for body in bodies]
    stream = b"".join(head + body for head, body in zip(heads, bodies, strict=True))
    messages, found, turn = modules["gpu_http"].Messages(), [], 0
    while stream:
        size = cuts[turn % len(cuts)]
        found += messages.feed(stream[:size])
        stream, turn = stream[size:], turn + 1
    assert found == list(zip(heads, bodies, strict=True))


@pytest.mark.lengthy
def test_stacked_weights_match_individual_members(modules: dict[str, ModuleType]) -> None:
    def net(width: int, seed: int) -> torch.nn.Module:
        torch.manual_seed(seed)
        layers = [torch.nn.Conv2d(3, width, 3), torch.nn.BatchNorm2d(width), torch.nn.ReLU(), torch.nn.Flatten()]
        module = torch.nn.Sequential(*layers, torch.nn.Linear(36 * width, 5)).eval()
        return torch.export.export(module, (torch.zeros(2, 3, 8, 8),)).module(check_guards=False)

    members, x = [optimize_convolutions(net(4, seed), channels_last=True) for seed in range(3)], torch.randn(2, 3, 8, 8)
    stacked = modules["gpu_stacking"].stacked
    with torch.inference_mode():
        torch.testing.assert_close(stacked(members)(x), torch.stack([member(x) for member in members]))
    with pytest.raises(RuntimeError, match="several architectures"):
        stacked([members[0], net(5, 0)])


def test_unmeasured_variant_is_marked_in_the_table(modules: dict[str, ModuleType]) -> None:
    gpu, cases = modules["gpu"], modules["gpu_cases"].cases(small=False)
    outcome = gpu.Outcome(
        {gpu.CEILING: [100.0, 110.0], gpu.RUNTIME: [95.0, 99.0], gpu.BASELINE: [80.0, 81.0], gpu.RESIDENT: [1.0, 1.0]},
        {
            gpu.FOLDS: "no room",
            gpu.AS_ONE: "no room",
            gpu.FASTAPI: "no fastapi | here",
            gpu.LITSERVE: "no time left",
            gpu.MOSEC: "no time left",
        },
    )
    rows = {row[1]: row[2:] for row in (gpu._row(cases[0], side, outcome) for side in gpu.SIDES)}
    assert rows[gpu.CEILING] == ["105", "0.93", "at least 0.9: met"]
    assert rows[gpu.BASELINE] == ["80", "1.20", "at least 1.5: missed"]
    assert rows[gpu.FASTAPI] == ["not measured: no fastapi / here", "", "at least 3"]
    trial = gpu._row(modules["gpu_cases"].cases(small=True)[0], gpu.CEILING, outcome)
    assert trial[-1] == "at least 0.9"  # the H200 targets give no verdict on small models


def test_variant_that_fails_later_keeps_its_results(modules: dict[str, ModuleType]) -> None:
    gpu, (case, *_) = modules["gpu"], modules["gpu_cases"].cases(small=False)
    outcome = gpu.Outcome({gpu.RUNTIME: [90.0, 120.0], gpu.MOSEC: [60.0]}, {gpu.MOSEC: "closed a connection"})
    assert gpu._row(case, gpu.MOSEC, outcome)[2:] == ["60; then: closed a connection", "1.50", "at least 1: met"]


def test_failed_variant_gets_no_more_requests(modules: dict[str, ModuleType], tmp_path: Path) -> None:
    gpu, cases = modules["gpu"], modules["gpu_cases"]
    ensemble = gpu.Ensemble(cases.Work(cases.cases(small=True)[0], "cpu"), {}, tmp_path, gpu.Plan(1, 1, 0))
    asked = []

    def fail() -> None:
        asked.append("again")
        raise RuntimeError("it ended")

    for _ in range(2):
        ensemble._attempt(gpu.CEILING, fail)
    assert asked == ["again"] and ensemble._outcome.reasons == {gpu.CEILING: "it ended"}


def test_request_bodies_are_decoded_as_rows(modules: dict[str, ModuleType], tmp_path: Path) -> None:
    cases = modules["gpu_cases"]
    for case in (*cases.cases(small=False), *cases.cases(small=True)):
        work = cases.read(str(cases.Work(case, "cpu", ("a",), (case.sizes[0],)).save(tmp_path / "work.json")))
        rows = work.synthetic_rows(2)
        np.testing.assert_array_equal(work.from_bytes(rows.tobytes()), rows)
        assert work.case == case and work.requests == max(1, case.sizes[0] // case.rows)


def test_burst_of_responses_does_not_inflate_throughput(modules: dict[str, ModuleType]) -> None:
    tally = modules["gpu_load"]._Tally(begin=10.0, end=12.0)
    for now in (9.9, 11.5, 11.501, 12.0, 12.001):
        tally.answered(now)
    assert tally.per_second() == 1.0
    with pytest.raises(RuntimeError, match="no answer"):
        modules["gpu_load"]._Tally(begin=10.0, end=12.0).per_second()


def test_offline_wheels_cover_the_runtime_dependencies() -> None:
    """Without the NVML bindings, the benchmark would not find the GPU."""
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    needed = {re.match(r"[\w-]+", name)[0] for name in extras["server"]}
    # fsspec comes with torch, Pillow with torchvision, and onnx is only for non-torch members
    there = {"aiohttp", "fsspec", "onnx", "pillow"}
    taken = {line.partition("==")[0] for line in (ROOT / "requirements" / "bench-gpu.lock").read_text().splitlines()}
    assert needed - there <= taken


def test_results_are_kept_when_time_runs_out(
    modules: dict[str, ModuleType], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    gpu = modules["gpu"]

    def reports() -> Iterator[object]:
        yield gpu.Report("One.", ["side"], [["first"]])
        assert "first" in (tmp_path / "found" / "table.md").read_text()
        yield gpu.Report("Two.", ["side"], [["first"], ["second"]])
        raise SystemExit(143)

    with pytest.raises(SystemExit):
        gpu._publish_all(reports(), tmp_path / "found" / "table.md")
    for text in ((tmp_path / "found" / "table.md").read_text(), capsys.readouterr().out):
        assert "Two." in text and "One." not in text
