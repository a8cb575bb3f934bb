"""The cache of compiled models is keyed, bounded, and never an error."""

from __future__ import annotations

import os

import pytest

from ensemble_runtime.data.storage import artifacts
from ensemble_runtime.data.storage.artifacts import FOLDER_VARIABLE, LIMIT_VARIABLE, ArtifactCache
from ensemble_runtime.data.storage.cache import ARTIFACT_FOLDER, trim_cache

LARGE = bytes(400_000)


@pytest.fixture
def model(tmp_path, monkeypatch):
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / ARTIFACT_FOLDER))
    monkeypatch.setenv(LIMIT_VARIABLE, "1")
    monkeypatch.setattr(artifacts, "_MIN_FREE_BYTES", 0)
    (path := tmp_path / "model").write_bytes(b"weights")
    return path


def list_entries(model):
    return sorted(model.parent.glob(f"{ARTIFACT_FOLDER}/sha256/*/*"))


def test_entry_depends_on_content_context_name_and_versions(model, monkeypatch):
    ArtifactCache(model, "cpu-1").write("a", b"compiled")
    moved = model.rename(model.with_name("moved"))
    assert ArtifactCache(moved, "cpu-1").read("a") == b"compiled"
    assert ArtifactCache(moved, "cpu-2").read("a") is None and ArtifactCache(moved, "cpu-1").read("b") is None
    model.write_bytes(b"weightz")
    assert ArtifactCache(model, "cpu-1").read("a") is None
    monkeypatch.setattr(artifacts, "_describe_machine", lambda: "another release")
    assert ArtifactCache(moved, "cpu-1").read("a") is None


@pytest.mark.parametrize("length", [0, 3, 9])
def test_truncated_entry_is_a_miss(model, length):
    (cache := ArtifactCache(model)).write("a", b"compiled")
    os.truncate(*list_entries(model), length)
    assert cache.read("a") is None


def test_damaged_entry_is_reported_once(model, caplog):
    cache = ArtifactCache(model)
    cache.write("a", b"compiled")
    os.truncate(*list_entries(model), 9)
    assert cache.read("a") is None and cache.read("a") is None
    assert sum("damaged cache entry" in message for message in caplog.messages) == 1


def test_oldest_unused_entry_is_evicted(model):
    (cache := ArtifactCache(model)).write("in use", LARGE)
    held = cache.read("in use")
    os.utime(*list_entries(model), (0, 0))
    for name in ("old", "new"):
        cache.write(name, LARGE)
    assert cache.read("old") is None and cache.read("new") == cache.read("in use") == held


def test_entry_beyond_the_limit_or_the_disk_is_not_written(model, monkeypatch):
    ArtifactCache(model).write("a", 3 * LARGE)
    monkeypatch.setattr(artifacts, "_MIN_FREE_BYTES", 2**62)
    ArtifactCache(model).write("a", b"small")
    assert not list_entries(model)


def test_limit_of_the_model_cache_covers_artifacts(model):
    ArtifactCache(model).write("a", LARGE)
    assert list_entries(model) and trim_cache(model.parent, 1000) == 0 and not list_entries(model)


@pytest.mark.parametrize(
    ("variable", "value"), [(LIMIT_VARIABLE, "0"), (LIMIT_VARIABLE, "4G"), (FOLDER_VARIABLE, "{}/below a file")]
)
def test_disabled_or_unwritable_cache_stores_nothing(model, monkeypatch, variable, value):
    monkeypatch.setenv(variable, value.format(model))
    (cache := ArtifactCache(model)).write("a", b"compiled")
    assert cache.read("a") is None
