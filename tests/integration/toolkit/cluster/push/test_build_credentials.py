"""No build keeps the credentials of a mirror or a proxy in its log, its layers or its history.

Buildah builds the real Dockerfiles. Their base image has only a shell and a few utilities, and one script stands in
for Python, pip, uv and apt-get. It prints the URLs that it gets, as they do in errors, and their digests.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ensemblectl.cluster.push.images.builder import build_image
from ensemblectl.cluster.push.images.context import render_context
from ensemblectl.cluster.push.images.needs import Needs
from ensemblectl.cluster.push.images.packages import choose_versions
from ensemblectl.util.choices import ImageBuilder
from support.doc_examples import ROOT
from support.sources import basic, scripted_server, sha256
from support.stores import find_program
from support.testbed.pythons import IMAGE_PYTHON

pytestmark = pytest.mark.extended

PASSWORD = "hidden-in-a-build"
MIRROR = f"http://me:{PASSWORD}@127.0.0.1:1/simple"
TORCH_MIRROR = f"http://127.0.0.1:1/{PASSWORD}/cpu"
PROXY = f"http://me:{PASSWORD}@127.0.0.1:1"
BASE = "localhost/base"
WITH_MIRRORS = ROOT / "operator/ensemblectl/cluster/push/images/data/with-mirrors.sh"
UTILITIES = "awk bash cat chmod cp find grep install mkdir printenv rm sed sh sha256sum"
STAND_IN = """#!/bin/bash
if [[ $2 == venv ]]; then
  folder=${@: -1}
  mkdir -p $folder/bin $folder/lib/python{PYTHON}/site-packages
  for name in pip python uv; do cp $0 $folder/bin/$name; done
fi
[[ $0 =~ /(pip|uv)$ && ! $* =~ --no-index|--no-build-isolation ]] || exit 0
if [[ $0 == */uv ]]; then index=$UV_DEFAULT_INDEX; else index=$PIP_INDEX_URL; fi
if [[ $* =~ --index-url\\ ([^ ]+) ]]; then index=${BASH_REMATCH[1]}; fi
echo "Looking in $index through $https_proxy" >&2
echo "index: $(echo -n "$index" | sha256sum)"
"""


@pytest.fixture
def storage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The folder in which Buildah keeps all layers and histories, also those of the first stages."""
    folder = tmp_path / "graph"
    settings = f'[storage]\ndriver = "vfs"\ngraphroot = "{folder}"\nrunroot = "{tmp_path}/run"\n'
    (tmp_path / "storage.conf").write_text(settings)
    monkeypatch.setenv("CONTAINERS_STORAGE_CONF", str(tmp_path / "storage.conf"))
    monkeypatch.setenv("BUILDAH_ISOLATION", "chroot")
    monkeypatch.setenv("https_proxy", PROXY)
    monkeypatch.delenv("PIP_INDEX_URL", raising=False)
    write_base(tmp_path / "base")
    subprocess.run(
        [find_program("buildah"), "build", "--tag", BASE, tmp_path / "base"], check=True, capture_output=True
    )
    yield folder
    shutil.rmtree(folder)


def write_base(context: Path) -> None:
    programs = context / "root/bin"
    programs.mkdir(parents=True)
    for name in UTILITIES.split():
        source = shutil.which(name, path=os.defpath)
        shutil.copy(source, programs / name)
        for library in re.findall(r"/\S+", subprocess.check_output(["ldd", source], text=True)):
            copy = context / f"root{library}"
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(library, copy)
    (context / "root/usr/bin").mkdir(parents=True)
    for name in ("apt-get", "ensemble-runtime", "python", "python3", f"python{IMAGE_PYTHON}"):
        (context / "root/usr/bin" / name).write_text(STAND_IN.replace("{PYTHON}", IMAGE_PYTHON))
        (context / "root/usr/bin" / name).chmod(0o755)
    (context / "Dockerfile").write_text("FROM scratch\nCOPY root /\nENV PATH=/usr/bin:/bin\n")


def assert_only_used(log: str, storage: Path, *indexes: str) -> None:
    """Check that the installers got the whole URLs, and that their password is nowhere else."""
    assert set(re.findall(r"^index: (\w+)", log, re.MULTILINE)) == {sha256(index.encode()) for index in indexes}, log
    assert "through http://***@127.0.0.1:1" in log and PASSWORD not in log
    assert_not_stored(storage)


def assert_not_stored(storage: Path) -> None:
    search = subprocess.run(["grep", "-rlF", PASSWORD, storage], capture_output=True, text=True)
    assert (search.returncode, search.stdout) == (1, "")


def run_logged(*command: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        list(map(str, command)), cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


def build_extras(*options: str) -> subprocess.CompletedProcess[str]:
    arguments = ["--build-arg", f"BASE={BASE}", "--build-arg", "EXTRAS=nnunet"]
    return run_logged("buildah", "build", "--file", "runtime/extras.Dockerfile", *arguments, *options, ".")


def test_push(storage: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("PIP_INDEX_URL", MIRROR)
    needs = Needs({}, {}, frozenset(), "onnx", False, frozenset(), {})
    context = render_context(needs, choose_versions(needs, "onnx"), "onnx", BASE)
    # The project's own files take long to copy, and its real scripts need Python.
    files = {name: content for name, content in context.items() if not name.startswith("project/")}
    build_image(ImageBuilder.BUILDAH, files | {"project/scripts/unused": b""}, "localhost/built", "linux/amd64")
    assert_only_used(capfd.readouterr().err, storage, MIRROR)


@pytest.mark.slow
def test_make_images(storage: Path, tmp_path: Path) -> None:
    builder = tmp_path / "builder.sh"
    builder.write_text('test "$1" = push || exec buildah "$@"\n')
    values = {"BASE": BASE, "PIP_INDEX_URL": MIRROR, "TORCH_INDEX": TORCH_MIRROR, "https_proxy": PROXY}
    arguments = " ".join(f"--build-arg {name}={value}" for name, value in values.items())
    variables = ["REGISTRY=localhost", "VARIANTS=full", f"BUILDER=sh {builder}", f"ARGS={arguments}"]
    result = run_logged("make", "images", *variables)
    assert result.returncode == 0, result.stdout
    assert_only_used(result.stdout, storage, MIRROR, TORCH_MIRROR)


def test_extras(storage: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("PIP_INDEX_URL", "TORCH_INDEX", "PACKAGES"):
        rejected = build_extras("--build-arg", f"{name}={MIRROR}")
        assert rejected.returncode != 0 and PASSWORD not in rejected.stdout
        assert re.search(r"^--build-arg: .*--secret", rejected.stdout, re.MULTILINE)

    monkeypatch.setenv("TORCH_INDEX", TORCH_MIRROR)
    public = "http://127.0.0.1:1/simple"
    arguments = ["--build-arg", f"PIP_INDEX_URL={public}", "--build-arg", "TORCH_INDEX=http://127.0.0.1:1/cpu"]
    result = build_extras(*arguments, "--secret", "id=TORCH_INDEX,env=TORCH_INDEX")
    assert result.returncode == 0, result.stdout
    assert_only_used(result.stdout, storage, public, TORCH_MIRROR)


def test_real_pip_logs_in_and_fails_without_printing_its_token(tmp_path: Path) -> None:
    """pip itself hides a password, but not a token in the place of the user name or in the path."""
    with scripted_server(lambda *_: (404, {}, b"")) as mirror:
        environment = {"PATH": os.defpath, "PIP_CONFIG_FILE": os.devnull, "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
        environment["PIP_INDEX_URL"] = f"http://hidden-user:x@{mirror.host}/{PASSWORD}/simple"
        command = ["bash", WITH_MIRRORS, sys.executable, "-m", "pip", "download", "--no-cache-dir", "absent"]
        result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert mirror.authorizations == [basic("hidden-user:x")]
    assert result.returncode == 1 and f"http://***@{mirror.host}" in result.stdout
    assert "hidden" not in result.stdout + result.stderr


@pytest.mark.parametrize("file", ["operator/Dockerfile", "runtime/Dockerfile", "runtime/extras.Dockerfile", "push"])
def test_no_step_expands_an_argument_that_may_be_a_url(file: str) -> None:
    """Unlike Buildah, BuildKit prints each step with the values of its build arguments."""
    path = WITH_MIRRORS.with_name("Dockerfile") if file == "push" else ROOT / file
    assert not re.findall(r"\$\{?(\w*INDEX\w*|\w*_PROXY|PACKAGES)", path.read_text(), re.IGNORECASE)
