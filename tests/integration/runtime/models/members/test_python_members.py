"""Members and preprocessing steps in format Python."""

from __future__ import annotations

import io
import sys
import tempfile
import zipfile
from pathlib import Path

import numpy as np
import pytest
from pydantic import ValidationError

from ensemble_runtime.config import Datatype, Member, ModelSource
from ensemble_runtime.config.model_description import DescriptionRequest
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.conformance import check_backend
from ensemble_runtime.models.backends.registry import detect_format, read_signature
from ensemble_runtime.models.members.loader import load_member
from ensemblectl.importing.describe.models import describe

SCALE = """
class Scale:
    inputs = {"x": ("FP32", [4])}
    outputs = {"y": ("FP32", [4])}

    def load(self, context):
        self.factor = 2

    def predict(self, inputs):
        inputs["x"] *= self.factor
        return {"y": inputs["x"]}
"""
FROM_ARCHIVE = "import numpy as np\nfrom lib.util import OFFSET\n" + SCALE.replace(
    "= 2", '= np.load(context.folder / "factor.npy") + OFFSET'
)
ROWS = np.arange(8, dtype=np.float32).reshape(2, 4)


def write(path: Path, text: str = SCALE) -> Path:
    path.write_text(text)
    return path


def write_archive(path: Path, offset: int = 0, prefix: str = "") -> Path:
    np.save(weights := io.BytesIO(), np.float32(3))
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(f"{prefix}model.py", FROM_ARCHIVE)
        archive.writestr(f"{prefix}lib/util.py", f"OFFSET = {offset}")
        archive.writestr(f"{prefix}factor.npy", weights.getvalue())
    return path


def source(path: Path, name: str = "Scale") -> ModelSource:
    return ModelSource(uri=path.as_uri(), format="Python", class_name=name, allow_code=True, sha256="a" * 64)


@pytest.fixture
def load(core, spec):
    def run(path, name="Scale", inputs=None):
        member = Member(name="m", model=source(path, name))
        return load_member(member, path, inputs or (spec("x", 4),), (spec("y", 4),), core)

    return run


@pytest.fixture
def traced(tmp_path) -> tuple[Path, Path]:
    """A valid member, and the file that it creates as soon as any of its code runs."""
    marker = tmp_path / "ran"
    return write(tmp_path / "traced.py", f"open({str(marker)!r}, 'w').close()\n{SCALE}"), marker


def test_source_file_and_archive_conform(tmp_path):
    check_backend("Python", write(tmp_path / "scale.py"))
    check_backend("Python", write_archive(tmp_path / "scale.zip"))


def test_downloaded_files_are_detected_without_suffix(tmp_path):
    assert detect_format(write(tmp_path / "a")) == detect_format(write_archive(tmp_path / "b")) == "Python"


def test_onnx_file_that_quotes_a_class_is_not_python(tmp_path):
    import onnx

    onnx.save(onnx.ModelProto(ir_version=9, doc_string=SCALE), tmp_path / "net.onnx")
    assert detect_format(tmp_path / "net.onnx") == "ONNX"


def test_archives_in_one_process_keep_their_own_modules(load, tmp_path, monkeypatch):
    (scratch := tmp_path / "scratch").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(scratch))
    before = list(sys.path)
    models = [load(write_archive(tmp_path / "a.zip", 1)), load(write_archive(tmp_path / "b.zip", 10, "folder/"))]
    for model, factor in zip(models, (4, 13), strict=True):
        np.testing.assert_array_equal(model.predict([ROWS])[0], factor * ROWS)
    assert sys.path == before and not list(scratch.iterdir())


def test_class_name_selects_subclass_and_profile(load, tmp_path):
    path = write(tmp_path / "two.py", f"{SCALE}\nclass Triple(Scale):\n    def load(self, context): self.factor = 3")
    np.testing.assert_array_equal(load(path, "Triple").predict([ROWS])[0], 3 * ROWS)
    assert len({Member(name="m", model=source(path, name)).digest for name in ("Scale", "Triple")}) == 2
    with pytest.raises(ModelInvalidError, match=r"several model classes \(Scale, Triple\)"):
        read_signature(path, "Python")


def test_python_step_turns_text_into_features_for_onnx_model(onnx_mlp, loaded, core, spec, tmp_path):
    step = write(
        tmp_path / "step.py",
        """
class Letters:
    inputs = {"text": ("BYTES", [1])}
    outputs = {"x": ("FP32", [4])}
    def load(self, context): pass
    def predict(self, inputs):
        return {"x": [[text.count(letter) for letter in "abcé"] for (text,) in inputs["text"]]}
""",
    )
    path, outputs = onnx_mlp(), (spec("y", 3),)
    model = ModelSource(uri=path.as_uri(), format="ONNX", sha256="b" * 64)
    member = Member(name="m", model=model, prepare=source(step, "Letters"))
    chained = load_member(member, path, (spec("text", 1, datatype=Datatype.BYTES),), outputs, core, prepare=step)
    (expected,) = loaded(path, [spec("x", 4)], outputs, "ONNX").predict([np.float32([[2, 1, 0, 0], [1, 0, 1, 1]])])
    np.testing.assert_allclose(chained.predict([np.array([[b"aab"], ["café".encode()]])])[0], expected, rtol=1e-6)


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"format": "python", "className": "Scale"}, "allowCode"),
        ({"format": "Python", "className": "Scale", "allowCode": False, "allowPickle": True}, "allowCode"),
        ({"format": "Python", "allowCode": True}, "className"),
        ({"format": "ONNX", "className": "Scale"}, "className"),
    ],
)
def test_source_needs_opt_in_and_class(fields, field):
    with pytest.raises(ValidationError, match=f"`{field}`"):
        ModelSource.model_validate({"uri": "file:///m.py", **fields})


def test_no_code_runs_without_opt_in(traced, loaded, core, spec, tmp_path):
    path, marker = traced
    tensors = (spec("x", 4),), (spec("y", 4),)
    assert read_signature(path, detect_format(path)).class_name == "Scale"
    request = DescriptionRequest(files=(str(path),))
    assert "--allow-code" in next(describe(request, tmp_path)).refused
    with pytest.raises(ModelInvalidError, match="format: Python"):
        loaded(path, *tensors, "ONNX", allow_pickle=True)
    unvalidated = Member(name="m", model=source(path)).model_copy(
        update={"model": source(path).model_copy(update={"allow_code": None})}
    )
    with pytest.raises(ModelInvalidError, match="allowCode"):
        load_member(unvalidated, path, *tensors, core)
    assert not marker.exists()
    assert next(describe(request.model_copy(update={"allow_code": True}), tmp_path)).sample and marker.exists()


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("class Scale:", "class Scale", "invalid Python in line 2"),
        ("class Scale:", "class Other:", "`className`: got Scale, but the file defines Other"),
        ('{"x": ("FP32", [4])}', "dict(x=1)", "Scale.inputs: expected a literal"),
        ('{"y": ("FP32", [4])}', '{"y": ("float", [4])}', r"Scale.outputs\['y'\]: got .*FP32"),
        ('{"x": ("FP32", [4])}', '{"x": ("FP32", [5])}', r"input 'x': got FP32 \[4\], but the class declares"),
        ('{"x": ("FP32", [4])}', '{"x": ("INT64", [4])}', "declares INT64"),
        ("self.factor = 2", "1 / 0", "failed to load in line 7: ZeroDivisionError"),
        ("self.factor = 2", "raise SystemExit(0)", "SystemExit"),
        ("self.factor = 2", "import absent_package", "absent_package.*placement.image"),
        ('{"y": inputs["x"]}', 'inputs["x"]', "returned ndarray, expected a dict"),
        ('{"y": inputs["x"]}', "inputs", "returned no 'y'"),
    ],
)
def test_faulty_class_fails_with_one_line(load, tmp_path, old, new, message):
    with pytest.raises(ModelInvalidError, match=message) as raised:
        load(write(tmp_path / "bad.py", SCALE.replace(old, new))).predict([ROWS])
    assert "\n" not in str(raised.value)


def test_truncated_archive_is_named(load, tmp_path):
    path = write_archive(tmp_path / "a.zip")
    path.write_bytes(path.read_bytes()[:-30])
    with pytest.raises(ModelInvalidError, match="truncated"):
        load(path)


def test_oversized_source_and_archive_are_rejected(load, tmp_path, monkeypatch):
    with pytest.raises(ModelInvalidError, match="MiB of source"):
        load(write(tmp_path / "large.py", SCALE + "#" * 2**22))
    monkeypatch.setattr("ensemble_runtime.models.backends.python._MAX_ARCHIVE_FILES", 2)
    with pytest.raises(ModelInvalidError, match="in 3 files"):
        load(write_archive(tmp_path / "a.zip"))
