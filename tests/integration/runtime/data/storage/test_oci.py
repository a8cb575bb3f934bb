"""`oci://` against scripted registries, which can misbehave. `test_real_servers.py` uses a real one."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from ensemble_runtime.config import ModelSource
from ensemble_runtime.data.storage.cache import fetch
from ensemble_runtime.errors import DigestMismatchError, ModelUnavailableError
from support.sources import ScriptedServer, basic, docker_config, oci_manifest, scripted_server, sha256

FILES = {"a.onnx": b"first" * 1000, "folds/b.onnx": b"second"}
MANIFEST = oci_manifest(FILES)
PAIR = "reader:hidden-value"


def respond(path: str, _: str | None = None):
    blobs = {f"/v2/team/models/blobs/sha256:{sha256(content)}": content for content in FILES.values()}
    body = MANIFEST if path.startswith("/v2/team/models/manifests/") else blobs.get(path)
    return (404, {}, b"") if body is None else (200, {}, body)


def require(expected: str, challenge: str, then=respond):
    return lambda path, given: then(path) if given == expected else (401, {"WWW-Authenticate": challenge}, b"")


@pytest.fixture(autouse=True)
def no_credentials(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    for name in ("DOCKER_AUTH_CONFIG", "OCI_INSECURE_REGISTRIES"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def registry() -> Iterator[ScriptedServer]:
    with scripted_server(respond) as server:
        yield server


@pytest.fixture
def other() -> Iterator[ScriptedServer]:
    with scripted_server(respond) as server:
        yield server


@pytest.fixture
def pull(registry: ScriptedServer, tmp_path: Path):
    def run(rest: str = ":v1/a.onnx") -> bytes:
        source = ModelSource(uri=f"oci://{registry.host}/team/models{rest}", format="ONNX")
        fetched = fetch(source, tmp_path / "cache")
        fetched.release()
        return fetched.path.read_bytes()

    return run


def test_files_are_selected_by_tag_or_digest(pull):
    assert pull() == FILES["a.onnx"]
    assert pull(f":v1@sha256:{sha256(MANIFEST)}/folds/b.onnx") == FILES["folds/b.onnx"]


@pytest.mark.parametrize(
    ("rest", "message"),
    [(":v1", "holds 'a.onnx', 'folds/b.onnx'"), (":v1/c.onnx", "holds 'a.onnx'"), ("/a.onnx", "expected oci://HOST")],
)
def test_ambiguous_uri_is_rejected(pull, rest, message):
    with pytest.raises(ModelUnavailableError, match=message):
        pull(rest)


def test_manifest_with_other_digest_is_rejected(pull):
    with pytest.raises(DigestMismatchError, match="returned the manifest"):
        pull(f"@sha256:{'0' * 64}/a.onnx")


@pytest.mark.parametrize(
    ("body", "error"),
    [(b"wrong" * 1000, DigestMismatchError), (b"first" * 1001, DigestMismatchError), (b"first", ModelUnavailableError)],
    ids=["changed", "longer", "shorter"],
)
def test_damaged_layer_is_not_cached(pull, registry, tmp_path, body, error):
    registry.respond = lambda path, _: (200, {}, body) if "/blobs/" in path else respond(path)
    with pytest.raises(error):
        pull()
    assert not list((tmp_path / "cache").iterdir())


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b"<html>", "not an OCI manifest"),
        (MANIFEST.replace(b"sha256:", b"../"), "not an OCI manifest"),
        (b'{"manifests": []}', "oras push"),
        (MANIFEST.replace(b"org.opencontainers.image.title", b"other"), "an image"),
        (b" " * (2**22 + 1), "more than 4 MiB"),
    ],
    ids=["html", "digest", "index", "image", "large"],
)
def test_unusable_manifest_is_named(pull, registry, body, message):
    registry.respond = lambda *_: (200, {}, body)
    with pytest.raises(ModelUnavailableError, match=message):
        pull()


@pytest.mark.parametrize("place", ["DOCKER_AUTH_CONFIG", ".dockerconfigjson", "file"])
def test_basic_credentials_do_not_follow_redirect(pull, registry, other, monkeypatch, tmp_path, place):
    def redirect(path):
        return (307, {"Location": f"http://{other.host}{path}"}, b"") if "/blobs/" in path else respond(path)

    registry.respond = require(basic(PAIR), 'Basic realm="r"', redirect)
    config = docker_config({f"http://{registry.host}/v2/": PAIR})
    (tmp_path / "config.json").write_text(config) if place == "file" else monkeypatch.setenv(place, config)
    assert pull() == FILES["a.onnx"]
    assert other.authorizations == [None]


def test_credentials_of_other_registry_are_not_sent(pull, registry, other, monkeypatch):
    registry.respond = require(basic(PAIR), 'Basic realm="r"')
    monkeypatch.setenv("DOCKER_AUTH_CONFIG", docker_config({other.host: PAIR}))
    with pytest.raises(ModelUnavailableError, match=f"401.*entry for {registry.host}"):
        pull()
    assert not any(registry.authorizations)


def test_token_service_gets_credentials_only_if_stored_for_both_hosts(pull, registry, other, monkeypatch, caplog):
    other.respond = require(basic(PAIR), "Basic", lambda _: (200, {}, json.dumps({"token": "hidden-token"}).encode()))
    registry.respond = require("Bearer hidden-token", f'Bearer realm="http://{other.host}/token",service="s"')
    for stored in ({registry.host: PAIR}, {other.host: PAIR}, {registry.host: "own:value", other.host: PAIR}):
        monkeypatch.setenv("DOCKER_AUTH_CONFIG", docker_config(stored))
        with pytest.raises(ModelUnavailableError, match="401") as raised:
            pull()
        assert "hidden" not in str(raised.value) + caplog.text
    assert other.host in str(raised.value) and not any(other.authorizations)
    monkeypatch.setenv("DOCKER_AUTH_CONFIG", docker_config({registry.host: PAIR, other.host: PAIR}))
    assert pull() == FILES["a.onnx"]
    assert basic(PAIR) not in registry.authorizations


def test_token_service_without_tls_is_rejected(pull, registry, other):
    realm = f"http://user@{other.host}/token"  # not a plain loopback address
    registry.respond = require("Bearer t", f'Bearer realm="{realm}"')
    with pytest.raises(ModelUnavailableError, match="no HTTPS token service"):
        pull()
    assert not other.authorizations


def test_invalid_docker_configuration_is_not_quoted(pull, registry, monkeypatch):
    registry.respond = require(basic(PAIR), "Basic")
    monkeypatch.setenv("DOCKER_AUTH_CONFIG", PAIR)
    with pytest.raises(ModelUnavailableError, match="DOCKER_AUTH_CONFIG: invalid") as raised:
        pull()
    assert "hidden" not in str(raised.value)
