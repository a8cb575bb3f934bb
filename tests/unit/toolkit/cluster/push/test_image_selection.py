"""`ensemblectl push` checks the runtime image, and renders the context of another. No test here reaches a store."""

from __future__ import annotations

import pickle
import re
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from ensemble_operator.api.ensemble import EnsembleSpec
from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.manifests.settings import PodSettings
from ensemble_runtime.config.capacity.gpu_support import BUILDS
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.util.filesystems import StorageError
from ensemblectl.cli.main import app
from ensemblectl.cluster.push import run as push
from ensemblectl.cluster.push.images import context as contexts
from ensemblectl.cluster.push.images.context import extract_shared_context, hash_context, write_context
from ensemblectl.cluster.push.images.needs import collect_needs, read_data_file, read_image_versions
from ensemblectl.cluster.push.images.packages import COMMON_EXTRAS, choose_versions
from ensemblectl.cluster.push.images.selection import ImageOptions, export_context, pin_environment
from ensemblectl.util.choices import ImageVariant
from support.doc_examples import ROOT
from support.main_job import run
from support.testbed.pythons import IMAGE_PYTHON

IMAGE_SKLEARN = read_image_versions("onnx")["scikit-learn"]
ONNX = {"format": "ONNX"}
PROGRAM = {"format": "Python", "allowCode": True, "className": "Model"}


def pickled(*pins: str) -> dict[str, Any]:
    return {"format": "SKLearn", "allowPickle": True, "trainedWith": list(pins)}


def program(*pins: str) -> dict[str, Any]:
    return PROGRAM | {"trainedWith": list(pins)}


def write_manifest(folder: Path, *models: dict[str, Any], **fields: Any) -> tuple[dict[str, Any], EnsembleSpec]:
    (folder / "model").touch()
    spec = {
        "inputs": [{"name": "x", "datatype": "FP32", "shape": [4]}],
        "outputs": [{"name": "y", "datatype": "FP32", "shape": [3]}],
        "members": [{"name": f"m{i}", "model": {"uri": "file://./model", **model}} for i, model in enumerate(models)],
    }
    header = {"apiVersion": "ensembles.dev/v1alpha1", "kind": "InferenceEnsemble", "metadata": {"name": "a"}}
    document = header | {"spec": spec | fields}
    text = yaml.safe_dump(document)
    (folder / "ensemble.yaml").write_text(text)
    return document, load_manifest(text, folder=str(folder), source="ensemble.yaml").ensemble.spec


@pytest.mark.parametrize("variant", ["onnx", "full", "cuda12"])
def test_shipped_versions_are_those_of_the_lock(variant: str) -> None:
    lock = (ROOT / "requirements" / f"runtime-{variant}.lock").read_text()
    expected = [f"python=={IMAGE_PYTHON}", *re.findall(r"^[a-z]\S+", lock, re.MULTILINE)]
    assert read_data_file(f"{variant}.txt").split() == expected, "run `make lock`"


def test_built_images_have_the_extras_and_settings_of_the_runtime_images() -> None:
    (extras,) = re.findall(r"^image_extras=.*\{(.*)\}", (ROOT / "tools" / "lock.sh").read_text(), re.MULTILINE)
    assert set(extras.split(",")) <= set(COMMON_EXTRAS)
    last_stage = (ROOT / "runtime" / "Dockerfile").read_text().rpartition("\nFROM ")[2]
    for setting in re.findall(r"\b[A-Z_]+=\S+|^(?:USER|ENTRYPOINT) .*", last_stage, re.MULTILINE):
        assert setting in read_data_file("Dockerfile")


def test_version_in_the_file_stops_the_push_before_the_upload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(push, "upload_bundles", lambda *_: pytest.fail("the upload has started"))
    write_manifest(tmp_path, {"format": "SKLearn", "allowPickle": True})
    (tmp_path / "model").write_bytes(pickle.dumps({"_sklearn_version": "1.5.2"}))

    with pytest.raises(ModelInvalidError, match=rf"members\[0\].*1\.5\.2.*{IMAGE_SKLEARN}.*--build-image"):
        push.push_ensemble(
            tmp_path / "ensemble.yaml",
            "s3://a",
            ImageOptions(),
            secret=None,
            dry_run=False,
            discards_writes=False,
            write=print,
        )


@pytest.mark.parametrize(
    ("models", "destination", "message"),
    [
        ([ONNX], "gs://a", "extra 'gcs'.*--build-image"),
        ([ONNX | {"uri": "gs://a/b"}], "s3://a", "extra 'gcs'"),
        ([{"format": "AutoGluon", "allowPickle": True}], "s3://a", "extra 'autogluon'"),
        ([pickled("cloudpickle==3.0", "python==3.13")], "s3://a", "python 3.13.*python 3.14"),
        ([PROGRAM | {"trainedWith": ["jellyfish==1.3.0"]}], "s3://a", "needs jellyfish"),
        ([program("torch==2.8.0")], "s3://a", "needs torch"),
        ([pickled("scikit-learn==1.5.2"), pickled("scikit-learn==1.6.1")], "s3://a", "^push: .*same version"),
        ([pickled("imbalanced-learn==0.12") | {"allowPickle": False}], "s3://a", "allowPickle"),
    ],
)
def test_unsuitable_image_is_rejected(tmp_path: Path, models: list[Any], destination: str, message: str) -> None:
    with pytest.raises(ModelInvalidError, match=message):
        pin_environment(*write_manifest(tmp_path, *models), destination, ImageOptions(), {}, dry_run=False)


@pytest.mark.parametrize(
    ("fields", "version", "is_readable"),
    [
        ('"feature_names":["weight_drop","utf8_bytes"]', "3.5.0", True),
        ('"weight_drop":[0.5]', "3.2.0", True),
        ('"offsets":[0,1],"values":[65]', "3.4.1", True),
        ('"offsets":[0,2],"values":[-61,-68]', "3.4.1", True),
        ('"weight_drop":[0.5]', "3.3.0", True),
        ('"utf8_bytes":[65]', "3.5.0", False),
        ('"trees":[]', "9.0.0", False),
    ],
)
def test_booster_that_the_image_misreads_needs_its_own_xgboost(
    tmp_path: Path, fields: str, version: str, is_readable: bool
) -> None:
    """`tests/compatibility` compares the same rules with the libraries."""
    document, spec = write_manifest(tmp_path, {"format": "XGBoost"})
    (tmp_path / "model").write_text(f'{{"learner":{{{fields}}},"version":[{version.replace(".", ",")}]}}')

    if is_readable:
        pin_environment(document, spec, "s3://a", ImageOptions(), {}, dry_run=False)
        return
    with pytest.raises(ModelInvalidError, match=f"xgboost {version}.*--build-image"):
        pin_environment(document, spec, "s3://a", ImageOptions(), {}, dry_run=False)
    assert choose_versions(collect_needs(spec, "s3://a"), "onnx").required["xgboost"] == version


@pytest.mark.parametrize("destination", ["s3://a", "az://a", "oci://example.com/a"])
def test_suitable_runtime_image_is_kept(tmp_path: Path, destination: str) -> None:
    others = [{"format": name} for name in ("ONNX", "TorchScript", "XGBoost", "LightGBM", "CatBoost")]
    fitting = pickled(f"scikit-learn=={IMAGE_SKLEARN}", "numpy==1.26.4", "python==3.12", "psutil==7.0")
    waived = pickled("scikit-learn==1.5.2") | {"requireVersions": False}
    document, spec = write_manifest(tmp_path, fitting, waived, *others, ONNX | {"uri": "hf://a/b/c.onnx"})

    pin_environment(document, spec, destination, ImageOptions(), {}, dry_run=False)

    assert "placement" not in document["spec"]
    strictness = [member["model"].get("requireVersions") for member in document["spec"]["members"]]
    assert strictness == [True, False, *[None] * 6]


@pytest.mark.parametrize(("option", "expected"), [(None, "example.com/a"), ("example.com/b", "example.com/b")])
def test_existing_image_is_checked_by_its_pods(tmp_path: Path, option: str | None, expected: str) -> None:
    placement = {"image": "example.com/a", "spot": "Never"}
    document, spec = write_manifest(tmp_path, pickled("scikit-learn==1.5.2"), placement=placement)

    pin_environment(document, spec, "gs://a", ImageOptions(image=option), {}, dry_run=False)

    assert document["spec"]["placement"] == {"image": expected, "spot": "Never"}
    assert document["spec"]["members"][0]["model"]["requireVersions"]


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("model", "python", "present", "absent"),
    [
        (pickled("scikit-learn==1.5.2"), "3.11", ["scikit-learn==1.5.2", "pandas<3", "gcsfs"], "torch"),
        (pickled("xgboost==3.3.0", "numpy==2.3.0"), IMAGE_PYTHON, ["xgboost-cpu==3.3.0"], "torch"),
        (pickled("xgboost==2.0.3", "python==3.12"), "3.12", ["xgboost==2.0.3", "numpy<2"], "xgboost-cpu"),
        (pickled("cloudpickle==3.0", "python==3.13", "ensemblectl==1"), "3.13", ["cloudpickle"], "ensemblectl"),
        (ONNX | {"trainedWith": ["jellyfish==1.3.0"]}, IMAGE_PYTHON, ["onnxruntime-gpu"], "jellyfish"),
    ],
)
def test_context_has_the_versions_and_the_project(
    tmp_path: Path, model: dict[str, Any], python: str, present: list[str], absent: str
) -> None:
    context = tmp_path / "context"
    export_context(write_manifest(tmp_path, model)[1], "s3://a", ImageOptions(), context)

    assert f"/python:{python}-slim" in (context / "Dockerfile").read_text()
    requirements = (context / "requirements.in").read_text()
    assert all(text in requirements for text in present) and absent not in requirements
    script = "import ensemble_runtime, importlib.metadata as m; print(m.entry_points(group='ensembles.backends').names)"
    assert "SKLearn" in run(sys.executable, "-S", "-c", script, cwd=context / "project").stdout


@pytest.mark.parametrize("variant", ["full", "cuda12"])
def test_function_with_torch_gets_the_image_of_the_chart_that_has_it(tmp_path: Path, variant: str) -> None:
    document, spec = write_manifest(tmp_path, program(f"torch=={read_image_versions(variant)['torch']}"))

    pin_environment(document, spec, "s3://a", ImageOptions(), {}, dry_run=False)

    assert document["spec"]["placement"] == {"imageVariant": variant}
    pushed = load_manifest(yaml.safe_dump(document), folder="/").ensemble
    settings = PodSettings("onnx", "full", gpu_images={build: build.image for build in BUILDS})
    assert settings.image(pushed, devices=[]) == variant


def render(folder: Path, *models: dict[str, Any], variant: ImageVariant | None = None) -> dict[str, bytes]:
    """Return a build context without the project's files, which take long to copy."""
    context = folder / "context"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(contexts, "_read_project", dict)
        export_context(write_manifest(folder, *models)[1], "s3://a", ImageOptions(variant=variant), context)
    return {str(path.relative_to(context)): path.read_bytes() for path in context.rglob("*") if path.is_file()}


def list_requested(context: dict[str, bytes], text: str) -> list[str]:
    return [line for line in context["requirements.in"].decode().splitlines() if text in line]


@pytest.mark.parametrize(("torch", "limit"), [("2.8.0", "<1.27"), ("2.10.0", "<1.27"), ("2.11.0", ">=1.30")])
def test_pinned_torch_is_exact_and_decides_the_cuda(tmp_path: Path, torch: str, limit: str) -> None:
    context = render(tmp_path, ONNX, program(f"torch=={torch}", "nvidia-cudnn-cu12==9.1"))

    assert list_requested(context, "torch") == [f"torch=={torch}", "torchvision"]
    (onnxruntime,) = list_requested(context, "cudnn")
    assert onnxruntime.startswith("onnxruntime-gpu") and limit in onnxruntime


def test_variant_with_another_cuda_than_torch_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ModelInvalidError, match="got 'full', expected 'cuda12'"):
        render(tmp_path, program("torch==2.10.0"), variant=ImageVariant.FULL)


def test_opencv_becomes_one_headless_package(tmp_path: Path) -> None:
    pins = ("opencv-contrib-python==4.13.0.92", "opencv-python==5.0.0.93", "opencv-python-headless==5.0.0.93")
    assert list_requested(render(tmp_path, program(*pins)), "opencv") == ["opencv-contrib-python-headless==4.13.0.92"]


def test_only_code_may_build_packages(tmp_path: Path) -> None:
    assert b":all:" not in render(tmp_path, program("jieba==0.42.1"))["only-binary.txt"]
    assert b":all:" in render(tmp_path, pickled("jieba==0.42.1"))["only-binary.txt"]


def test_local_package_is_never_requested_by_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    installed = tmp_path / "site-packages" / "team_code-1.0.dist-info"
    installed.mkdir(parents=True)
    (installed / "METADATA").write_text("Name: team-code\nVersion: 1.0\n")
    (installed / "direct_url.json").write_text('{"url": "file:///team", "dir_info": {}}')
    monkeypatch.syspath_prepend(installed.parent)
    with pytest.raises(ModelInvalidError, match=r"team-code.*from a path"):
        render(tmp_path, program("team-code==1.0"))

    wheel = "packages/team_code-1.0-py3-none-any.whl"
    (tmp_path / "packages").mkdir()
    (tmp_path / wheel).write_bytes(b"content")
    context = render(tmp_path, program("team-code==1.0"))
    assert list_requested(context, "team") == [f"./{wheel}"] and context[wheel] == b"content"
    with pytest.raises(ModelInvalidError, match=r"local packages team-code.*--build-image"):
        pin_environment(*write_manifest(tmp_path, PROGRAM), "s3://a", ImageOptions(), {}, dry_run=False)


def test_shared_layers_have_torch_and_depend_on_no_other_pin(tmp_path: Path) -> None:
    first = extract_shared_context(render(tmp_path, ONNX, program("torch==2.9.1", "jieba==0.42.1", "numpy==2.0.2")))
    second = extract_shared_context(render(tmp_path, ONNX, program("torch==2.9.1", "scikit-learn==1.6.1")))

    assert first == second and b"torch==2.9.1" in first["shared/requirements.in"]
    assert b"project" not in first["Dockerfile"]


def test_context_replaces_only_an_earlier_context(tmp_path: Path) -> None:
    old = {"Dockerfile": b"# ours", "project/old.py": b""}
    new = {"Dockerfile": b"# ours", "project/new.py": b""}
    write_context(old, tmp_path)
    write_context(new, tmp_path)
    (tmp_path / "Dockerfile").write_text("# the user's")
    with pytest.raises(StorageError, match="other files"):
        write_context(old, tmp_path)

    assert [path.name for path in (tmp_path / "project").iterdir()] == ["new.py"]
    assert len({hash_context(old, "amd64"), hash_context(new, "amd64"), hash_context(new, "arm64")}) == 3


@pytest.mark.parametrize(
    "options",
    [
        "--image a --build-image example.com/a",
        "--build-image team/runtime",
        "--build-image example.com/a@sha256:00",
        "--build-image example.com/a --base-image $A",
        "--builder buildah",
        "--variant full",
        "--image=",
    ],
)
def test_invalid_options_are_usage_errors(tmp_path: Path, options: str) -> None:
    write_manifest(tmp_path, ONNX)
    result = CliRunner().invoke(app, ["push", str(tmp_path / "ensemble.yaml"), "s3://a", "--dry-run", *options.split()])
    assert (result.exit_code, result.stdout) == (2, "")
