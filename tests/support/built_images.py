"""Users whose libraries differ from the runtime image's, and who have only the project's wheel.

Real nodes have no network. `provide_layers` therefore builds each image once beforehand, so that the build in
`ensemblectl push` finds the steps that download something in Buildah's cache.
"""

from __future__ import annotations

import hashlib
import os
import re
import tempfile
import zipfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import patch

from ensemblectl.cluster.push.images.builder import build_image
from ensemblectl.cluster.push.images.context import extract_shared_context, rebase_context
from ensemblectl.cluster.push.images.needs import read_image_versions
from ensemblectl.util.choices import ImageBuilder, ImagePlatform
from support.autogluon_predictors import REQUIREMENT
from support.environments import CACHE, UV
from support.installations import list_cpu_requirements
from support.main_job import Workspace, run
from support.testbed import enclosure, images
from support.testbed.pythons import provide_standalone_python
from support.wheels import build_wheel

_TRAIN_PIPELINE = """
import sys
import joblib, numpy, pandas
from sklearn.compose import make_column_transformer
from sklearn.ensemble import RandomForestClassifier
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder

def make_rows(count, seed):
    random = numpy.random.default_rng(seed)
    rows = pandas.DataFrame({"age": random.normal(40, 9, count).round(1), "plan": random.choice(["a", "b"], count)})
    rows.loc[::7, "age"] = None
    return rows, numpy.where((rows.age > 40) + random.normal(size=count) > (rows.plan == "a"), "yes", "no")

columns = make_column_transformer((SimpleImputer(), ["age"]), (OneHotEncoder(), ["plan"]))
pipeline = make_pipeline(columns, RandomForestClassifier(10, random_state=0)).fit(*make_rows(300, int(sys.argv[1])))
joblib.dump(pipeline, "churn.joblib")
rows, _ = make_rows(40, 100)
rows.to_csv("rows.csv", index=False)
expected = pandas.DataFrame(pipeline.predict_proba(rows), columns=pipeline.classes_)
expected.assign(label=pipeline.predict(rows)).to_csv("expected.csv")
"""

_TRAIN_PREDICTOR = f"""
import pathlib, runpy, shutil, sys
import pandas
from autogluon.tabular import TabularPredictor

shutil.rmtree("AutogluonModels", ignore_errors=True)
runpy.run_path({str(images.REPOSITORY / "examples/autogluon/train.py")!r})["main"](pathlib.Path(), int(sys.argv[1]))
predictor = TabularPredictor.load("AutogluonModels/churn")
rows = pandas.read_csv("sample.csv").drop(columns="churn")
rows.to_csv("rows.csv", index=False)
expected = predictor.predict_proba(rows, model="WeightedEnsemble_L3")
expected.assign(label=predictor.predict(rows, model="WeightedEnsemble_L3")).to_csv("expected.csv")
"""

_RUN_NOTEBOOK = """
import pathlib, sys
from jupyter_client.manager import start_new_kernel

pathlib.Path("cleaning.py").write_text('''
import inflection

def is_premium(plans):
    return plans.fillna("none").map(inflection.underscore) == "premium_plus"
''')
cells = [
    f"seed = {sys.argv[1]}",
    '''
import numpy as np, pandas as pd
from sklearn.ensemble import RandomForestClassifier
from sklearn.preprocessing import StandardScaler
import ensemblectl
from cleaning import is_premium

def make_rows(count, seed):
    random = np.random.default_rng(seed)
    plans = random.choice(np.array(["Basic", "PremiumPlus", None]), count)
    rows = pd.DataFrame({"age": random.normal(40, 9, count).round(1), "plan": plans})
    rows.loc[::7, "age"] = None
    return rows, (rows.age > 40) + random.normal(size=count) > is_premium(rows.plan)

train, has_left = make_rows(300, seed)
''',
    '''
scaler = StandardScaler().fit(train[["age"]].fillna(40))
features = lambda rows: np.column_stack([scaler.transform(rows[["age"]].fillna(40)), is_premium(rows.plan)])

class Logistic:
    def __init__(self, weights):
        self.weights = weights

    def __call__(self, inputs):
        return 1 / (1 + np.exp(-inputs @ self.weights))

logistic = Logistic(np.array([0.8, -1.1]))
forest = RandomForestClassifier(10, random_state=0).fit(features(train), has_left)

def blend(outputs, rows):
    risk = 0.7 * outputs["forest"][:, 1] + 0.3 * outputs["logistic"]
    return {"risk": risk, "label": np.where(risk > 0.5, "yes", "no")}
''',
    '''
members = {"forest": (forest, features), "logistic": (logistic, features)}
ensemblectl.save("churn", members, blend, data=train[:50], batched=True)
''',
    '''
rows, _ = make_rows(40, 100)
rows.to_csv("rows.csv", index=False)
outputs = {"forest": forest.predict_proba(features(rows)), "logistic": logistic(features(rows))}
pd.DataFrame(blend(outputs, rows)).to_csv("expected.csv", index=False)
''',
]
manager, client = start_new_kernel()
try:
    for cell in cells:
        reply = client.execute_interactive(cell, timeout=600)["content"]
        assert reply["status"] == "ok", reply
finally:
    manager.shutdown_kernel()
# The user changes into the saved folder, and leaves the module behind.
pathlib.Path("cleaning.py").unlink()
for path in pathlib.Path("churn").iterdir():
    path.rename(path.name)
"""


@dataclass(frozen=True)
class Project:
    """An environment of training, and a script that writes a model, rows.csv and expected.csv for a seed."""

    extra: str
    python: str
    requirements: tuple[str, ...]
    script: str
    init_arguments: tuple[str, ...] = ()
    """Without them, the script also writes ensemble.yaml."""
    local_modules: Mapping[str, str] = field(default_factory=dict)
    """The source of modules by name. Each is installed from a wheel that no index has."""
    variant: str | None = None

    @property
    def image_options(self) -> list[str]:
        """The options of `push` that decide the image's content."""
        variant = ["--variant", self.variant] if self.variant else []
        return ["--base-image", self.base_image, *variant]

    @property
    def base_image(self) -> str:
        return images.name_python_base(self.python)

    def install(self, folder: Path) -> Workspace:
        """Install the wheel beside the cached packages, and return an empty workspace."""
        environment = folder / "venv"
        run(UV, "venv", "--no-project", "--python", provide_standalone_python(self.python), environment)
        wheels = [build_wheel(folder)]
        wheels += [_write_wheel(folder, name, source) for name, source in self.local_modules.items()]
        run(UV, "pip", "install", "--no-deps", "--offline", "--no-cache", "--python", environment, *wheels)
        (site_packages,) = environment.glob("lib/*/site-packages")
        (site_packages / "cached.pth").write_text(str(self._provide_packages()))
        (folder / "work").mkdir()
        return Workspace(environment / "bin" / "ensemblectl", folder / "work")

    def train(self, workspace: Workspace, seed: int) -> None:
        """Overwrite the model and ensemble.yaml."""
        run(workspace.ensemblectl.with_name("python"), "-c", self.script, seed, cwd=workspace.folder)
        if not self.init_arguments:
            return
        manifest = workspace.run("init", *self.init_arguments, "--name", "churn", "--allow-pickle").stdout
        (workspace.folder / "ensemble.yaml").write_text(manifest)

    def _provide_packages(self) -> Path:
        requirements = [*self.requirements, *list_cpu_requirements(["notebook", "s3", self.extra])]
        key = hashlib.sha256(repr((self.python, requirements)).encode()).hexdigest()[:10]
        packages = CACHE / f"user-{self.extra}-{key}"
        if not (packages / "complete").exists():
            python = provide_standalone_python(self.python)
            run(UV, "pip", "install", "--only-binary", ":all:", "--python", python, "--target", packages, *requirements)
            (packages / "complete").touch()
        return packages


def _write_wheel(folder: Path, name: str, source: str) -> Path:
    files = {
        f"{name}.py": source,
        f"{name}-1.0.dist-info/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n",
        f"{name}-1.0.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    wheel = folder / f"{name}-1.0-py3-none-any.whl"
    record = f"{name}-1.0.dist-info/RECORD"
    with zipfile.ZipFile(wheel, "w") as archive:
        for path, text in files.items():
            archive.writestr(path, text)
        archive.writestr(record, "".join(f"{path},,\n" for path in [*files, record]))
    return wheel


PIPELINE = Project(
    "sklearn",
    "3.11",
    ("scikit-learn==1.5.2", "pandas<3"),
    _TRAIN_PIPELINE,
    ("churn.joblib", "--data", "rows.csv", "--no-verify"),
)
PREDICTOR = Project(
    "autogluon", "3.12", (REQUIREMENT,), _TRAIN_PREDICTOR, ("AutogluonModels/churn", "--model", "WeightedEnsemble_L3")
)
# Unlike the runtime image, it has Python 3.12, pandas 2 and the package `inflection`.
NOTEBOOK = Project("sklearn", "3.12", ("ipykernel", "jupyter-client", "inflection", "pandas<3"), _RUN_NOTEBOOK)
LAZY_PACKAGE = "openpyxl"
WHALES = Project(
    "notebook",
    "3.12",
    (f"torch=={read_image_versions('full')['torch']}", "opencv-python", LAZY_PACKAGE),
    Path(__file__).with_name("photo_notebook.py").read_text(),
    local_modules={"whale_features": "def normalize(x):\n    return x.transpose(2, 0, 1).astype('float32') / 64 - 2\n"},
    variant="onnx",  # the nodes have no GPU
)


def write_manifest_without(workspace: Workspace, package: str) -> str:
    """Write a copy of ensemble.yaml that lacks a pin, and return its name."""
    text, count = re.subn(rf'"{package}==[^"]+",?', "", (workspace.folder / "ensemble.yaml").read_text())
    assert count, f"{package} is not pinned"
    (workspace.folder / "incomplete.yaml").write_text(text)
    return "incomplete.yaml"


def remove_images(prefix: str) -> None:
    """Remove the tags that `push` has left on this machine."""
    for image in run("buildah", "images", "--format", "{{.Name}}:{{.Tag}}").stdout.split():
        if image.startswith(prefix):
            run("buildah", "rmi", image)


def provide_layers(project: Project, also_without: str | None = None) -> None:
    """Build a project's image, and one that lacks a pin, if this machine can run real nodes."""
    if enclosure.missing() is not None:
        return
    images.provide_python_base(project.python)
    with tempfile.TemporaryDirectory() as scratch:
        workspace = project.install(Path(scratch))
        project.train(workspace, seed=0)
        _build_layers(project, workspace, "ensemble.yaml")
        if also_without is not None:
            _build_layers(project, workspace, write_manifest_without(workspace, also_without))


def _build_layers(project: Project, workspace: Workspace, manifest: str) -> None:
    folder = workspace.folder / "context"
    workspace.run("push", manifest, "s3://unused", "--build-context", folder, *project.image_options)
    context = {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    image = f"localhost/ensemble-runtime:layers-{project.extra}-{project.python}-{Path(manifest).stem}"
    with patch.dict(os.environ, BUILDAH_ISOLATION="chroot"):
        build_image(ImageBuilder.BUILDAH, extract_shared_context(context), f"{image}-shared", ImagePlatform.AMD64)
        build_image(ImageBuilder.BUILDAH, rebase_context(context, f"{image}-shared"), image, ImagePlatform.AMD64)
