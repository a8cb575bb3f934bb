"""The supervisor's side of in-place updates, with the other processes' acknowledgements written by hand."""

from __future__ import annotations

import hashlib
import json
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import pytest

from ensemble_runtime.config.rollouts.updates import SIDECARS_VARIABLE, Update, UpdateState, Version
from ensemble_runtime.data.storage.cache import fetch_member
from ensemble_runtime.server.shm.arena import Arena
from ensemble_runtime.server.supervise import download_sidecar, updates
from support.stepped_pipeline import arena_of, make_config

Scene = tuple[Arena, Callable[..., UpdateState]]


@pytest.fixture
def scene(tmp_path: Path) -> Iterator[Scene]:
    """Return the arena, and a function that requests a version with a file and weight, and returns the state."""

    def configure(content: bytes, weight: float = 1, folder: str = tmp_path.as_uri()):
        (tmp_path / content.decode()).write_bytes(content)
        uri = f"{folder}/{content.decode()}"
        model = {"uri": uri, "format": "TorchScript", "sha256": hashlib.sha256(content).hexdigest()}
        device = {"name": "d", "kind": "CPU", "type": "cpu-1", "memoryBytes": 1}
        members = [{"name": "a", "model": model, "weight": weight}]
        return make_config(members=members, devices=[device], cells=[("d", "a", 1)])

    def apply(name: str, content: bytes = b"old", weight: float = 1, **source: str) -> UpdateState:
        file.write_text(Update(current=Version.of(configure(content, weight, **source), name)).model_dump_json())
        updater.step()
        while updater._attempt and updater._attempt.download and not updater._attempt.error:
            time.sleep(0.005)
            updater.step()
        return arena.versions.read().state

    base, file = configure(b"old"), tmp_path / "update"
    updater = updates.Updater(updates.UpdateFile(file, base), tmp_path)
    with arena_of(base) as (arena, doorbells):
        updater.attach(arena, doorbells, {"a": fetch_member(base.members[0], tmp_path)}, lambda: None)
        yield arena, apply


def test_model_that_does_not_fit_into_memory_needs_a_restart(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    arena, apply = scene
    monkeypatch.setattr(updates, "available_memory", lambda: 5)
    state = apply("1", b"new")
    assert (state.phase, state.needs_restart, arena.versions.read().pending) == ("Failed", True, None)


def test_model_whose_sidecar_has_ended_needs_a_restart(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    _, apply = scene
    monkeypatch.setattr(download_sidecar, "_STARTUP_SECONDS", 0.2)
    monkeypatch.setenv(SIDECARS_VARIABLE, json.dumps({"a": f"ended-{uuid.uuid4()}"}))
    state = apply("1", b"new", folder="memory://private")
    assert (state.phase, state.needs_restart) == ("Failed", True)
    assert "does not respond" in state.reason


def test_model_is_loaded_only_after_retired_versions_have_drained(scene: Scene) -> None:
    arena, apply = scene
    table = arena.versions
    assert apply("1", weight=2).current == "1"
    assert apply("2", b"new").phase == "Loading" and table.read().pending is None
    table.drained[0] = table.sequence[0]
    assert apply("2", b"new").current == "1"
    table.loaded[0] = table.read().pending.number
    assert apply("2", b"new").current == "2"


def test_number_of_retired_versions_is_bounded(scene: Scene) -> None:
    arena, apply = scene
    assert [apply(str(weight), weight=weight).current for weight in range(1, 7)] == list("123444")
    arena.versions.drained[0] = arena.versions.sequence[0]
    assert apply("6", weight=6).current == "6"


def test_restarted_worker_gets_the_new_path_of_a_moved_model(scene: Scene, tmp_path: Path) -> None:
    arena, apply = scene
    (folder := tmp_path / "moved").mkdir()
    (tmp_path / "old").rename(folder / "old")
    assert apply("1", folder=folder.as_uri()).current == "1"
    assert arena.versions.read().current.models["a"].path == folder / "old"


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
def test_downloads_leave_the_cache_when_no_version_uses_them(scene: Scene, tmp_path: Path) -> None:
    arena, apply = scene
    table = arena.versions
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        for name in ("first", "second", "third"):
            step = partial(apply, name, name.encode(), folder=f"http://127.0.0.1:{server.server_port}")
            step()
            table.loaded[0] = table.read().pending.number
            assert step().current == name
            table.drained[0] = table.sequence[0]
            step()
        server.shutdown()
    assert [path.read_bytes() for path in tmp_path.glob("sha256/*/*") if not path.suffix] == [b"third"]


def test_transforms_that_never_load_fail_their_version(tmp_path: Path) -> None:
    def configure(code: bytes):
        file = tmp_path / f"{code.decode()}.py"
        file.write_bytes(code)
        files = {"code": {"uri": file.as_uri(), "sha256": hashlib.sha256(code).hexdigest()}}
        transform = {"type": "Python", "allowCode": True, "files": files, "options": {"className": "Scale"}}
        return make_config(transforms=[transform], serving={"startupTimeoutMs": 100})

    base, file = configure(b"old"), tmp_path / "update"
    updater = updates.Updater(updates.UpdateFile(file, base), tmp_path)
    with arena_of(base) as (arena, doorbells):
        updater.attach(arena, doorbells, {}, lambda: None)
        file.write_text(Update(current=Version.of(configure(b"new"), "1")).model_dump_json())
        while arena.versions.read().state.phase != "Failed":
            assert arena.versions.read().state.current is None
            time.sleep(0.005)
            updater.step()
        assert "startupTimeoutMs" in arena.versions.read().state.reason
        assert arena.versions.read().find_worker_version(1) is None
