"""What a test downloads is listed in `support.downloads`, because its suite may run without a network."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path

import pytest

from support import downloads, environments
from support.testbed import enclosure

TESTS = Path(__file__).parents[2]


def test_every_module_with_an_environment_is_listed() -> None:
    providers = [provider.func if isinstance(provider, partial) else provider for provider in downloads.SLOW.values()]
    listed = {provider.__module__ for provider in providers}
    files = [
        file for file in TESTS.rglob("*.py") if re.search(r"(?<![.\w])(?<!def )provide_environment\(", file.read_text())
    ]
    modules = {".".join(file.relative_to(TESTS).with_suffix("").parts) for file in files}
    assert modules and not modules - listed, "add their functions to tests/support/downloads.py"


def test_downloads_are_left_out_unless_a_selected_file_uses_them() -> None:
    def list_left_out(*files: str) -> set[str]:
        sources = [(TESTS / file).read_text() for file in files]
        return set(downloads.SYSTEM).difference(downloads.list_needed(downloads.SYSTEM, sources))

    assert list_left_out("cluster/test_crds.py") == {"gateway-api", "onnxruntime-gpu"}
    assert list_left_out("cluster/test_crds.py", "cluster/test_canary.py") == {"onnxruntime-gpu"}
    assert list_left_out("integration/test_real_cuda_provider.py") == {"gateway-api"}


@pytest.mark.parametrize(
    ("name", "use", "owner"),
    [
        ("onnxruntime-gpu", r"import .*real_provider|real_provider import|real_ensembles|harness_runs", "support/gpu/"),
        ("gateway-api", r"(run_traefik|provide_gateway_api)\(", "support/testbed/add_ons.py"),
    ],
)
def test_optional_download_is_used_only_by_test_files_that_show_it(name: str, use: str, owner: str) -> None:
    """Through a fixture or a helper, a test could use a download that its selection has left out."""
    users = 0
    for path in TESTS.rglob("*.py"):
        is_exempt = (
            path.relative_to(TESTS)
            .as_posix()
            .startswith((owner, "support/downloads.py", "unit/repository/test_downloads"))
        )
        source = path.read_text()
        if not is_exempt and re.search(use, source):
            assert path.name.startswith("test_") and downloads.USED_THROUGH[name] in source, path
            users += 1
    assert users


def test_missing_environment_in_the_enclosure_names_the_list(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environments, "CACHE", tmp_path)
    monkeypatch.setenv(enclosure.MARK, "")
    with pytest.raises(RuntimeError, match=r"downloads\.py"):
        environments.provide_environment("pytest")
