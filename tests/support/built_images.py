"""Users whose libraries differ from the runtime image's, and who have only the project's wheel.

Real nodes have no network. `provide_layers` therefore builds each image once beforehand, so that the build in
`ensemblectl push` finds the steps that download something in Buildah's cache.
"""

from __future__ import annotations

import hashlib
import tempfile
from dataclasses import dataclass
from pathlib import Path

from ensemble_runtime.util.installation import list_requirements
from support.autogluon_predictors import REQUIREMENT
from support.environments import CACHE, UV
from support.installations import provide_standalone_python
from support.main_job import Workspace, run
from support.testbed import enclosure, images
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

    @property
    def base_image(self) -> str:
        return f"localhost/python:{self.python}"

    def install(self, folder: Path) -> Workspace:
        """Install the wheel beside the cached packages, and return an empty workspace."""
        environment = folder / "venv"
        run(UV, "venv", "--no-project", "--python", provide_standalone_python(self.python), environment)
        run(UV, "pip", "install", "--no-deps", "--offline", "--no-cache", "--python", environment, build_wheel(folder))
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
        requirements = ["pydantic", *self.requirements, *list_requirements(["cli", "runtime", "oci", "s3", self.extra])]
        key = hashlib.sha256(repr((self.python, requirements)).encode()).hexdigest()[:10]
        packages = CACHE / f"user-{self.extra}-{key}"
        if not (packages / "complete").exists():
            python = provide_standalone_python(self.python)
            run(UV, "pip", "install", "--only-binary", ":all:", "--python", python, "--target", packages, *requirements)
            (packages / "complete").touch()
        return packages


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


def provide_layers(project: Project) -> None:
    """Build a project's image from `push --build-context`, if this machine can run real nodes."""
    if enclosure.missing() is not None:
        return
    images.provide_python_base(project.base_image, provide_standalone_python(project.python).resolve().parents[1])
    with tempfile.TemporaryDirectory() as scratch:
        workspace = project.install(Path(scratch))
        project.train(workspace, seed=0)
        context = Path(scratch, "context")
        options = ["--build-context", context, "--base-image", project.base_image]
        workspace.run("push", "ensemble.yaml", "s3://unused", *options)
        build = ["buildah", "build", "--isolation", "chroot", "--pull-never", "--layers"]
        run(*build, "--tag", f"localhost/ensemble-runtime:layers-{project.extra}-{project.python}", context)
