"""The Python modules beside a pickle are fetched and verified with it."""

from __future__ import annotations

from pathlib import Path

import pytest

from ensemble_runtime.config import ModelSource
from ensemble_runtime.data.storage.cache import fetch, verified_path
from ensemble_runtime.data.storage.external_data import external_data_folder
from ensemble_runtime.errors import DigestMismatchError
from support.sources import scripted_server, sha256

FILES = {"model.pkl": b"pickle", "features.py": b"first", "extra/util.py": b"second"}
DIGEST = sha256(b"".join(FILES.values()))


def make_source(uri: str) -> ModelSource:
    return ModelSource(uri=uri, format="SKLearn", allow_pickle=True, modules=list(FILES)[1:], sha256=DIGEST)


def test_changed_local_module_is_rejected(tmp_path: Path) -> None:
    for name, content in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(content)
    source = make_source((tmp_path / "model.pkl").as_uri())
    fetched = fetch(source, tmp_path / "cache")
    assert verified_path(fetched) == tmp_path / "model.pkl"
    (tmp_path / "features.py").write_bytes(b"changed")
    with pytest.raises(DigestMismatchError):
        verified_path(fetched)
    with pytest.raises(DigestMismatchError):
        fetch(source, tmp_path / "cache")


def test_remote_modules_are_cached_and_repaired(tmp_path: Path) -> None:
    with scripted_server(lambda path, _: (200, {}, FILES[path[1:]])) as server:
        source = make_source(f"http://{server.host}/model.pkl")
        module = external_data_folder(fetch(source, tmp_path).path) / "extra/util.py"
        fetch(source, tmp_path)
        assert len(server.authorizations) == len(FILES)
        module.write_bytes(b"damaged")
        fetch(source, tmp_path)
    assert module.read_bytes() == b"second"
