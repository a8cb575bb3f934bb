"""Files in the archives of OCI artifacts: KitOps ModelKits, ModelPack, and folders that ORAS packed."""

from __future__ import annotations

import contextlib
import gzip
import io
import json
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ensemble_runtime.config import ModelSource
from ensemble_runtime.data.storage import archives, download, oci
from ensemble_runtime.data.storage.cache import fetch, trim_cache
from ensemble_runtime.errors import DigestMismatchError, ModelUnavailableError
from ensemblectl.importing.describe.sources import resolve_source
from support.sources import scripted_server, sha256

KITOPS = "application/vnd.kitops.modelkit.model.v1.tar"
FILES = {"nets/a.onnx": b"first" * 50_000, "nets/config.json": b"{}", "./nets/b.onnx": b"second"}


def pack(*entries: tuple[str | tarfile.TarInfo, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in entries:
            entry = tarfile.TarInfo(name) if isinstance(name, str) else name
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def describe_layer(content: bytes, media_type: str = KITOPS, annotations: dict[str, str] | None = None) -> dict:
    digest = f"sha256:{sha256(content)}"
    return {"mediaType": media_type, "digest": digest, "size": len(content), "annotations": annotations}


@contextlib.contextmanager
def serve_artifact(content: bytes, *layers: dict) -> Iterator[str]:
    """Serve `content` as every blob, and yield the artifact's URI."""
    manifest = json.dumps({"layers": layers}).encode()
    with scripted_server(lambda path, _: (200, {}, manifest if "/manifests/" in path else content)) as server:
        yield f"oci://{server.host}/team/kit:v1"


def pull(uri: str, cache: Path) -> bytes:
    fetched = fetch(ModelSource(uri=uri, format="ONNX"), cache)
    fetched.release()
    return fetched.path.read_bytes()


def read_all(content: bytes, *, is_gzip: bool = False) -> dict[str, bytes]:
    files = archives.read_archive(io.BytesIO(content), len(content), "kit", is_gzip=is_gzip)
    return {file.name: file.read(file.size) for file in files}


@pytest.fixture(autouse=True)
def _isolate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.setattr(oci, "_ARCHIVE_LISTINGS", {})


@pytest.mark.parametrize(
    ("media_type", "annotations"),
    [
        (KITOPS, None),
        (f"{KITOPS}+gzip", None),
        ("application/vnd.cncf.model.weight.v1.tar", {"org.cncf.model.filepath": "nets"}),
        (
            "application/vnd.oci.image.layer.v1.tar+gzip",
            {"org.opencontainers.image.title": "nets", "io.deis.oras.content.unpack": "true"},
        ),
    ],
)
def test_files_of_archive_are_fetched_and_listed(tmp_path: Path, media_type: str, annotations: dict | None) -> None:
    content = pack(*FILES.items())
    content = gzip.compress(content) if media_type.endswith("gzip") else content
    dataset = describe_layer(b"never requested", "application/vnd.kitops.modelkit.dataset.v1.tar")
    with serve_artifact(content, describe_layer(content, media_type, annotations), dataset) as uri:
        assert pull(f"{uri}/nets/a.onnx", tmp_path) == FILES["nets/a.onnx"]
        models = resolve_source(uri, tmp_path)
        assert [model.name for model in models] == ["kit/nets/a.onnx", "kit/nets/b.onnx"]
        assert pull(models[1].file, tmp_path) == b"second"
        with pytest.raises(ModelUnavailableError, match=r"holds 'nets/a\.onnx'"):
            pull(f"{uri}/nets/c.onnx", tmp_path)


def test_archive_is_downloaded_once_for_all_files_and_processes(tmp_path: Path) -> None:
    folds = {f"fold{index}.txt": b"tree\nversion=v4\n%d" % index for index in range(5)}
    content = pack(*folds.items(), ("notes.txt", b"not a model"))
    manifest = json.dumps({"layers": [describe_layer(content)]}).encode()
    downloads = []

    def respond(path: str, _: str | None):
        if "/manifests/" in path:
            return 200, {}, manifest
        downloads.append(path)
        return 200, {}, content

    with scripted_server(respond) as server:
        uris = [model.file for model in resolve_source(f"oci://{server.host}/kit:v1", tmp_path) if model.file]
        for uri, expected in zip(uris, folds.values(), strict=True):
            oci._ARCHIVE_LISTINGS.clear()  # as in a new process
            assert pull(uri, tmp_path) == expected
        assert len(downloads) == 1

        (cached,) = tmp_path.glob(f"sha256/*/{sha256(content)[2:]}")
        cached.write_bytes(content.replace(b"v4", b"v5"))
        assert pull(uris[0], tmp_path) == folds["fold0.txt"]
        assert len(downloads) == 2
    assert trim_cache(tmp_path, 0) == 0


@pytest.mark.parametrize("fault", ["changed", "truncated"])
def test_archive_is_verified_beyond_the_requested_file(tmp_path: Path, fault: str) -> None:
    content = pack(*FILES.items())
    served = content[:-1] + (b"x" if fault == "changed" else b"")
    error = DigestMismatchError if fault == "changed" else ModelUnavailableError
    with serve_artifact(served, describe_layer(content)) as uri, pytest.raises(error):
        pull(f"{uri}/nets/a.onnx", tmp_path)
    assert not list(tmp_path.glob("sha256/*/*"))


def test_zstd_is_rejected_by_name(tmp_path: Path) -> None:
    layer = describe_layer(b"", "application/vnd.cncf.model.weight.v1.tar+zstd")
    with serve_artifact(b"", layer) as uri, pytest.raises(ModelUnavailableError, match="zstd"):
        pull(f"{uri}/a.onnx", tmp_path)


@pytest.mark.parametrize(
    ("entries", "message"),
    [
        ([("../a.onnx", b"")], "unsafe"),
        ([("/a.onnx", b"")], "unsafe"),
        ([("a.onnx", b"1"), ("./a.onnx", b"2")], "twice"),
        ([("a" * 2**19, b"")], "header is too large"),
        ([("zeros", bytes(2**21))], "expands to more than"),
        ([(str(index), b"") for index in range(11)], "more than 10 entries"),
    ],
)
def test_unsafe_archive_is_rejected(monkeypatch: pytest.MonkeyPatch, entries: list, message: str) -> None:
    monkeypatch.setattr(archives, "MAX_ENTRIES", 10)
    monkeypatch.setattr(archives, "_MIN_EXPANDED_BYTES", 2**20)
    with pytest.raises(ModelUnavailableError, match=message):
        read_all(gzip.compress(pack(*entries)), is_gzip=True)


def test_links_are_not_followed() -> None:
    links = []
    for name, kind in (("soft", tarfile.SYMTYPE), ("hard", tarfile.LNKTYPE)):
        link = tarfile.TarInfo(name)
        link.type = kind
        link.linkname = "a.onnx"
        links.append((link, b""))
    assert read_all(pack(("a.onnx", b"1"), *links)) == {"a.onnx": b"1"}


@settings(deadline=None)
@given(st.dictionaries(st.text("ab", min_size=1, max_size=120), st.binary(), max_size=4), st.booleans(), st.data())
def test_archive_round_trips_and_damage_is_an_ordinary_error(files: dict, is_gzip: bool, data: st.DataObject) -> None:
    content = pack(*files.items())
    content = gzip.compress(content, mtime=0) if is_gzip else content
    assert read_all(content, is_gzip=is_gzip) == files
    offset = data.draw(st.integers(0, min(len(content), 2048)))
    with contextlib.suppress(ModelUnavailableError):
        read_all(content[:offset] + data.draw(st.binary()), is_gzip=is_gzip)


def test_resumed_download_renews_an_expired_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(download, "BACKOFF_SECONDS", (0.0,))
    content = b"weights" * 1000
    layer = describe_layer(content, "application/octet-stream", {"org.opencontainers.image.title": "a.onnx"})
    valid = ["first"]

    def respond(path: str, authorization: str | None):
        if path.startswith("/token"):
            return 200, {}, json.dumps({"token": valid[-1]}).encode()
        if authorization != f"Bearer {valid[-1]}":
            return 401, {"WWW-Authenticate": f'Bearer realm="http://{server.host}/token"'}, b""
        if "/manifests/" in path:
            return 200, {}, json.dumps({"layers": [layer]}).encode()
        headers = {"ETag": '"1"', "Content-Length": str(len(content))}
        if valid == ["first"]:
            valid.append("second")
            return 200, headers, content[:100]
        return 200, headers, content

    with scripted_server(respond) as server:
        assert pull(f"oci://{server.host}/team/kit:v1/a.onnx", tmp_path) == content
    assert server.authorizations[-3:] == ["Bearer first", None, "Bearer second"]
