"""`save` pins what the code needs, and stores the packages that are on no index."""

from __future__ import annotations

import importlib
import json
import platform
import shutil
import subprocess
import sys
import zipfile

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LinearRegression

import ensemblectl
from ensemble_runtime.config.pins import to_versions
from ensemble_runtime.errors import EnsembleError
from ensemblectl.running.local.training.environment import provide_training_environment
from ensemblectl.running.local.training.requirements import merge_versions
from ensemblectl.running.local.training.selection import list_trained_models
from ensemblectl.running.local.training.wheels import find_wheels
from ensemblectl.saving.checking import remedies
from ensemblectl.saving.checking.check import ServerCheck
from ensemblectl.saving.errors import SaveError
from ensemblectl.saving.packing import wheels
from ensemblectl.util.manifests.files import read_manifest
from support.saving import read_spec

FROM_WHEEL = {"url": "file:///wheels/gone.whl", "archive_info": {}}
FROM_GIT = {"url": "https://invented-token@git.example.com/repo", "vcs_info": {"vcs": "git"}}
CONSTANT = "def scale():\n    return 2\n"
READER = """
import acme_base
try:
    import acme_colors
except ImportError:
    pass
try:
    from acme_codec import scale as decode
except ImportError:
    decode = lambda: 1

def scale():
    import acme_lazy
    return acme_lazy.scale() * decode()
"""
COMPILED = """
import ctypes, pathlib
def scale():
    return ctypes.CDLL(str(pathlib.Path(__file__).with_name("native.so"))).scale()
"""


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that writes a package as an installer does."""
    site = tmp_path / "site-packages"
    site.mkdir()
    monkeypatch.syspath_prepend(site)
    monkeypatch.setenv("PYTHONPATH", str(site))
    monkeypatch.setattr(remedies, "verify_in_new_process", lambda *_: ServerCheck(0.0))  # the trials need no server

    def write(name, code=CONSTANT, *, requires=(), origin=None, installer="pip", tag="py3-none-any"):
        information = site / f"{name}-1.0.dist-info"
        information.mkdir()
        if code is not None:
            (site / name).mkdir(exist_ok=True)
            (site / name / "__init__.py").write_text(code)
        lines = ["Metadata-Version: 2.1", f"Name: {name}", "Version: 1.0"]
        (information / "METADATA").write_text("\n".join([*lines, *(f"Requires-Dist: {line}" for line in requires)]))
        (information / "WHEEL").write_text(f"Wheel-Version: 1.0\nTag: {tag}\n")
        (information / "INSTALLER").write_text(installer)
        if origin is not None:
            (information / "direct_url.json").write_text(json.dumps(origin))
        files = [*information.iterdir(), *site.glob(f"{name}/*")]
        (information / "RECORD").write_text("".join(f"{path.relative_to(site)},,\n" for path in files))
        importlib.invalidate_caches()

    yield write
    for name in [name for name in sys.modules if name.startswith("acme_")]:
        del sys.modules[name]


def save(tmp_path, module, *, verify=False, in_member=False, is_estimator=False):
    scale = importlib.import_module(module).scale
    member = (
        LinearRegression().fit(np.eye(2), [0, 1]) if is_estimator else np.negative,
        lambda record: record["x"][None] * scale(),
    )
    if in_member:
        member = (lambda rows: rows * scale(), lambda record: record["x"][None])
    data = [{"x": np.array([1.5, 2.0])}, {"x": np.array([0.5, 3.0])}]
    return ensemblectl.save(tmp_path / "saved", {"m": member}, data=data, verify=verify)


def list_pinned(report):
    spec = read_spec(report.manifest)
    pins = spec["transforms"][0]["files"]["functions"]["trainedWith"] + spec["members"][0]["model"]["trainedWith"]
    return to_versions(pins).keys() - {"python", "cloudpickle", "numpy"}


def list_wheels(report):
    return find_wheels(read_manifest(report.manifest).ensemble.spec)


def test_lazy_and_optional_imports_are_pinned_only_if_the_results_need_them(tmp_path, install):
    install("acme_reader", READER, requires=["acme-base", "acme-colors; extra == 'all'"])
    for name in ("acme_base", "acme_colors", "acme_codec", "acme_lazy", "acme_unused"):
        install(name)
    report = save(tmp_path, "acme_reader", verify=True)
    assert list_pinned(report) == {"acme-reader", "acme-base", "acme-codec", "acme-lazy"}
    assert not [warning for warning in report.warnings if "trainedWith" in warning or "files" in warning]


@pytest.mark.slow
def test_optional_imports_of_pandas_are_not_pinned_but_a_library_that_it_calls_is(tmp_path, install):
    def smooth(frame):
        return frame.x.rolling(1, win_type="boxcar").mean().to_numpy()  # the window is SciPy's

    data = pd.DataFrame({"x": [0.5, 1.5, 2.5]})
    report = ensemblectl.save(tmp_path / "saved", {"m": (np.negative, smooth)}, data=data, batched=True)
    # pandas keeps the names of columns in PyArrow. SciPy imports all of NumPy, and so charset-normalizer if it exists.
    assert list_pinned(report) - {"charset-normalizer"} == {"pandas", "pyarrow", "scipy"}


@pytest.mark.slow
def test_local_package_that_a_member_imports_lazily_is_stored(tmp_path, install):
    install("acme_reader", "def scale():\n    return __import__('acme_lazy').scale()\n")
    install("acme_lazy", origin=FROM_WHEEL)
    report = save(tmp_path, "acme_reader", verify=True, in_member=True)
    assert list_pinned(report) == {"acme-reader"}
    assert list(list_wheels(report)) == ["acme-lazy"]


def test_local_packages_install_without_an_index(tmp_path, install, monkeypatch):
    library = tmp_path / "site-packages" / "acme_native" / "native.so"
    library.parent.mkdir()
    subprocess.run(["gcc", "-shared", "-xc", "-", "-o", library], input=b"int scale() { return 7; }", check=True)
    install("acme_native", COMPILED, origin=FROM_GIT, tag=f"py3-none-linux_{platform.machine()}")
    project = tmp_path / "project"
    (project / "acme_editable").mkdir(parents=True)
    (project / "acme_editable" / "__init__.py").write_text("from acme_native import scale")
    (project / "acme_editable" / ".env").write_text("invented-token")
    monkeypatch.syspath_prepend(project)
    install("acme_editable", None, origin={"url": project.as_uri(), "dir_info": {"editable": True}})
    requires = [f"acme-native @ git+{FROM_GIT['url']}", "acme-editable", "acme-not-installed"]
    install(
        "acme_top",
        "import acme_editable\ndef scale(): return acme_editable.scale()",
        requires=requires,
        origin=FROM_WHEEL,
    )

    deployment = project / "acme_editable" / "deploy.yaml"
    deployment.write_text("password: invented-1")
    with pytest.raises(SaveError, match=r"^acme_editable/deploy\.yaml, line 1: "):
        save(tmp_path, "acme_top")
    deployment.unlink()

    report = save(tmp_path, "acme_top")

    assert "acme" not in report.manifest.read_text()
    stored = list_wheels(report)
    assert "linux" in stored["acme-native"].name
    for path in stored.values():
        with zipfile.ZipFile(path) as wheel:
            assert b"invented-token" not in b"".join(map(wheel.read, wheel.namelist()))
    monkeypatch.delenv("PYTHONPATH")
    target = tmp_path / "target"
    options = ["--offline", "--no-index", "--no-cache", "--python", sys.executable, "--target", target]
    subprocess.run([sys.executable, "-m", "uv", "pip", "install", *options, *stored.values()], check=True)
    assert (
        subprocess.check_output([sys.executable, "-c", "import acme_top as a; print(a.scale())"], cwd=target) == b"7\n"
    )


def test_local_requirement_of_a_public_package_is_stored_even_if_it_never_runs(tmp_path, install):
    install("acme_public", requires=["acme-middle[fast]"])
    install("acme_middle", requires=["acme-fork; extra == 'fast'"])
    install("acme_fork", origin=FROM_GIT)
    report = save(tmp_path, "acme_public")
    assert list_pinned(report) == {"acme-public", "acme-middle"}
    assert list(list_wheels(report)) == ["acme-fork"]


@pytest.mark.parametrize(
    ("url", "installer"), [("file:///build/work", "conda"), ("https://download.pytorch.org/whl/a.whl", "pip")]
)
def test_public_package_with_a_direct_url_is_pinned(tmp_path, install, url, installer):
    install("acme_public", origin={"url": url}, installer=installer)
    report = save(tmp_path, "acme_public")
    assert (list_pinned(report), list_wheels(report)) == ({"acme-public"}, {})


def test_saving_again_replaces_only_its_own_wheels(tmp_path, install):
    install("acme_old", origin=FROM_WHEEL)
    install("acme_new", origin=FROM_WHEEL)
    save(tmp_path, "acme_old")
    (tmp_path / "saved" / "packages" / "mine-1-py3-none-any.whl").write_text("mine")
    assert list(list_wheels(save(tmp_path, "acme_new"))) == ["acme-new", "mine"]


def test_wheels_need_the_opt_in_of_some_file(tmp_path, install):
    install("acme_local", origin=FROM_WHEEL)
    report = save(tmp_path, "acme_local", is_estimator=True)
    report.manifest.write_text(report.manifest.read_text().replace("allowPickle: true", "allowPickle: false"))
    spec = read_manifest(report.manifest).ensemble.spec
    assert list(find_wheels(spec)) == ["acme-local"]
    assert not find_wheels(spec.model_copy(update={"transforms": None}))


@pytest.mark.hub
def test_training_environment_has_the_stored_wheels(tmp_path, install, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    install("acme_local", origin=FROM_WHEEL)
    spec = read_manifest(save(tmp_path, "acme_local").manifest).ensemble.spec
    shutil.rmtree(tmp_path / "site-packages")
    environment = provide_training_environment(merge_versions(list_trained_models(spec)))
    subprocess.run([environment.python, "-c", "import acme_local"], check=True)


def test_oversized_local_package_is_rejected(tmp_path, install, monkeypatch):
    install("acme_large", origin=FROM_WHEEL)
    monkeypatch.setattr(wheels, "MAX_BYTES", 1)
    with pytest.raises(EnsembleError, match="package 'acme-large'"):
        save(tmp_path, "acme_large")
