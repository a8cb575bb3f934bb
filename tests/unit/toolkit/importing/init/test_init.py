"""`ensemblectl init`: signature inference, naming, and manifest rendering."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from hashlib import sha256
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import numpy as np
import onnx
import pytest
from hypothesis import given
from hypothesis import strategies as st
from onnx import TensorProto, helper, numpy_helper

from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.config import Datatype, ModelFormat, OutputKind, Predictions, Rule, TensorSpec
from ensemble_runtime.config.model_description import SampleOutput, Signature, TensorSignature, TrialRun
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import match_tensors
from ensemblectl.importing.init.discovery import find_model_files
from ensemblectl.importing.init.evidence import InspectedModel
from ensemblectl.importing.init.generate import (
    derive_ensemble_name,
    derive_member_names,
    file_uri,
)
from ensemblectl.importing.init.manifest import MemberEntry, render_manifest
from ensemblectl.importing.init.outputs.classes import merge_class_orders
from ensemblectl.importing.init.signature import EnsembleSignature, MemberOverrides, infer_signature
from ensemblectl.importing.init.tensors import EnsembleTensor

Run = Callable[..., subprocess.CompletedProcess[str]]

LABEL = SampleOutput(name="label", datatype=Datatype.INT64, shape=(-1,), lowest=0, highest=2)


def output(name: str | None, *shape: int, sums: bool = False, lowest: float = -3, highest: float = 3) -> SampleOutput:
    if sums:
        lowest, highest = 0.1, 0.8
    return SampleOutput(
        name=name, datatype=Datatype.FP32, shape=(-1, *shape), lowest=lowest, highest=highest, distributions=sums
    )


def model(file: str, *outputs: SampleOutput, longest: int | None = None, **inputs: tuple[int, ...]) -> InspectedModel:
    shapes = {name: (-1, *shape) for name, shape in (inputs or {"x": (4,)}).items()}
    signature = Signature(
        format=ModelFormat.ONNX,
        inputs=tuple(TensorSignature(name=name, datatype=Datatype.FP32, shape=shape) for name, shape in shapes.items()),
    )
    sample = TrialRun(inputs=tuple(shapes.values()), outputs=outputs, max_length=longest)
    return InspectedModel(file=file, signature=signature, sample=sample)


def test_probability_outputs_need_no_overrides() -> None:
    found = infer_signature([model("a", output("y", 3, sums=True)), model("b", output("y", 3, sums=True))])
    assert found.inputs == (EnsembleTensor("x", Datatype.FP32, (4,)),)
    assert found.outputs == (EnsembleTensor("y", Datatype.FP32, (3,), fields={"kind": OutputKind.MULTI_CLASS}),)
    assert (found.predictions, found.overrides) == (Predictions.PROBABILITIES, (MemberOverrides(), MemberOverrides()))


@pytest.mark.parametrize(
    ("scores_output", "predictions"),
    [
        (output("y", 3), Predictions.LOGITS),
        (output("y"), Predictions.VALUES),
        (output("y", 1), Predictions.VALUES),
        (output("y", 3, lowest=0.2, highest=0.9), Predictions.VALUES),  # multi-label scores
        (output("variable", 3), Predictions.VALUES),
        (output("masks", 3, 8, 8), Predictions.VALUES),
    ],
)
def test_prediction_type_is_inferred_from_sample(scores_output: SampleOutput, predictions: Predictions) -> None:
    assert infer_signature([model("a", scores_output)]).predictions is predictions


def test_per_token_scores_with_class_names_are_logits() -> None:
    names = output("scores", -1, 3).model_copy(update={"classes": ("O", "PERSON", "PLACE")})
    found = infer_signature([model("a", names, longest=512, tokens=(-1,))])
    assert (found.predictions, found.outputs[0].classes) == (Predictions.LOGITS, ("O", "PERSON", "PLACE"))


def test_logits_member_among_probabilities_gets_an_override() -> None:
    found = infer_signature([model("a", output("y", 3, sums=True)), model("b", output("y", 3))])
    assert found.predictions is Predictions.PROBABILITIES
    assert [overrides.predictions for overrides in found.overrides] == [None, Predictions.LOGITS]


def test_input_matched_by_elimination_is_a_guess() -> None:
    y = output("y", 3, sums=True)
    found = infer_signature([model("a", y, ids=(8,), mask=(8,)), model("b", y, ids=(8,), types=(8,))])
    assert found.overrides[1].inputs == {"mask": "types"}
    assert ["'types' receives 'mask'" in guess for guess in found.decisions.guesses] == [True]


def test_size_1_axes_may_differ_only_for_reshapable_formats() -> None:
    y = output("y", 3, sums=True)
    flat, deep = model("flat", y, x=(4,)), model("deep", y, x=(1, 4))
    assert infer_signature([flat, deep]).inputs[0].shape == (4,)
    scripted_flat, scripted = (
        x.model_copy(update={"signature": x.signature.model_copy(update={"format": ModelFormat.TORCH_SCRIPT})})
        for x in (flat, deep)
    )
    assert infer_signature([flat, scripted]).inputs[0].shape == (1, 4)
    with pytest.raises(ModelInvalidError, match=r"'x' of shape \[4\]"):
        infer_signature([scripted_flat, scripted])


def test_label_is_derived_from_probabilities_and_voted_on_without_them() -> None:
    found = infer_signature([model("forest", LABEL, output("probabilities", 3, sums=True))])
    assert (found.outputs[1].rule, found.outputs[1].fields) == (None, {"kind": OutputKind.LABEL, "of": "probabilities"})
    others = LABEL.model_copy(update={"name": "output_label"}), output("output_probability", 3, sums=True)
    found = infer_signature([model("forest", LABEL, output("probabilities", 3, sums=True)), model("trees", *others)])
    assert found.overrides[1].outputs == {"probabilities": "output_probability"}
    found = infer_signature([model("forest", LABEL), model("trees", others[0])])  # labels only
    assert (found.outputs[0].rule, found.predictions) == (Rule.HARD_VOTE, Predictions.VALUES)
    named = SampleOutput(name="label", datatype=Datatype.BYTES, shape=(-1,))
    found = infer_signature([model("forest", named, output("probabilities", 3, sums=True))])
    assert [tensor.datatype for tensor in found.outputs] == [Datatype.FP32, Datatype.BYTES]
    assert found.outputs[1].rule == Rule.HARD_VOTE and "may contradict" in found.decisions.guesses[0]  # no class names
    unknown = LABEL.model_copy(update={"datatype": None, "kind": "a map"})
    found = infer_signature([model("forest", unknown, output("probabilities", 3, sums=True))])
    assert "left out output 'label'" in found.decisions.notes[-1] and len(found.outputs) == 1


def test_audio_max_length_applies_only_to_the_input() -> None:
    audio = model("wav2vec2", output("logits", -1, 32), x=(-1,), longest=1024)
    audio = audio.with_sample(samples=160_000)
    found = infer_signature([audio])
    assert [tensor.max_length for tensor in (*found.inputs, *found.outputs)] == [160_000, None]


def test_detr_outputs_become_one_detection_output() -> None:
    features, boxes = output("last_hidden_state", 100, 256), output("pred_boxes", 100, 4, lowest=0, highest=1)
    found = infer_signature([model("detr", output("logits", 100, 92), boxes, features)])
    assert [(x.name, x.fields["detection"]) for x in found.outputs] == [("detections", {"layout": "DETR"})]
    assert found.predictions is Predictions.VALUES


def classed(file: str, *classes: str) -> InspectedModel:
    return model(file, output("p", len(classes), sums=True).model_copy(update={"classes": classes}))


def test_different_class_sets_are_merged() -> None:
    found = infer_signature(
        [classed("a", "cat", "dog"), classed("b", "bird", "cat", "dog"), classed("c", "bird", "cat", "dog")]
    )
    assert (found.outputs[0].shape, found.outputs[0].classes) == ((3,), ("bird", "cat", "dog"))
    assert [overrides.classes for overrides in found.overrides] == [("cat", "dog"), (), ()]
    found = infer_signature([classed("a", "0", "1", "2"), classed("b", "0", "2")])
    assert (found.outputs[0].classes, found.overrides[1].classes) == (("0", "1", "2"), ("0", "2"))


def test_class_names_equal_to_indices_are_omitted() -> None:
    assert infer_signature([classed("a", "0", "1")]).outputs[0].classes == ()
    with pytest.raises(ModelInvalidError, match=r"returns 'p' of shape \[3\]"):
        infer_signature([classed("a", "cat", "dog"), model("b", output("p", 3, sums=True))])


def test_class_names_are_reconciled_across_spellings_and_gaps() -> None:
    nets = [classed("a", "cat, Felis catus", "dog"), classed("b", "Cat", "Dog"), model("c", output("p", 2, sums=True))]
    found = infer_signature(nets)
    assert (found.outputs[0].shape, found.outputs[0].classes) == ((2,), ("cat, Felis catus", "dog"))
    assert [overrides.classes for overrides in found.overrides] == [(), (), ()]
    assert "c: no class names" in found.decisions.guesses[0]
    found = infer_signature([classed("a", "NEGATIVE", "POSITIVE"), classed("b", "bad", "good")])
    assert (found.outputs[0].shape, found.outputs[0].classes) == ((2,), ())
    assert "matched by position" in found.decisions.guesses[0]


@given(st.lists(st.lists(st.sampled_from("abcdef"), min_size=1, unique=True).map(tuple), min_size=1, max_size=5))
def test_merged_classes_are_unique_and_overrides_restore_each_order(other: list[tuple[str, ...]]) -> None:
    classes, overrides = merge_class_orders(other)
    assert sorted(classes) == sorted({name for names in other for name in names})
    assert [expected or classes for expected in overrides] == other


def test_differing_tensor_names_are_mapped() -> None:
    probabilities = output("p", 3, sums=True)
    ours = model("a", probabilities, ids=(7,), mask=(7,))
    other = model("c", output("q", 3, sums=True), output("features", 8), attention=(7,), ids=(7,))
    found = infer_signature([ours, ours, other])
    assert [tensor.name for tensor in found.inputs] == ["ids", "mask"]
    assert found.overrides[2] == MemberOverrides(inputs={"mask": "attention"}, outputs={"p": "q"})
    assert found.overrides[0] == MemberOverrides()


def test_inputs_are_united_if_members_take_different_subsets() -> None:
    scores = output("y", 3, sums=True)
    models = [model("a", scores, x=(2, 4)), model("b", scores, x=(2, 4), z=(3,)), model("c", scores, x=(2, 4), w=(5,))]
    signature = infer_signature(models)
    assert [(tensor.name, tensor.shape) for tensor in signature.inputs] == [("x", (2, 4)), ("z", (3,)), ("w", (5,))]
    assert [overrides.columns for overrides in signature.overrides] == [("x",), ("x", "z"), ("x", "w")]


def test_fixed_dimension_and_smallest_max_length_win() -> None:
    scores_output = output("y", 3, sums=True)
    assert infer_signature(
        [model("a", scores_output, x=(-1,), longest=512), model("b", scores_output, x=(16,))]
    ).inputs[0].shape == (16,)
    found = infer_signature(
        [model("a", scores_output, x=(-1,), longest=512), model("b", scores_output, x=(-1,), longest=128)]
    ).inputs[0]
    assert (found.shape, found.max_length) == ((-1,), 128)


@pytest.mark.parametrize(
    ("outlier", "message"),
    [
        (model("odd", output("y", 3, sums=True), x=(5,)), "odd takes 'x' of shape [5], but a takes 'x' of shape [4]"),
        (model("odd", output("y", 4, sums=True)), "odd returns 'y' of shape [4], but a returns 'y' of shape [3]"),
        (model("odd", output("y", 3, sums=True), w=(4,), z=(1,)), "odd takes 2 inputs, but a takes 1"),
        (
            model("odd", output("y", 3, lowest=0.2, highest=0.9)),
            "odd: 'y' has values from 0 to 1 that do not sum to 1",
        ),
    ],
)
@pytest.mark.parametrize("place", [0, 1, 2])
def test_error_names_the_outlier_at_any_position(outlier: InspectedModel, message: str, place: int) -> None:
    models = [model("a", output("y", 3, sums=True)), model("b", output("y", 3, sums=True))]
    models.insert(place, outlier)
    with pytest.raises(ModelInvalidError) as error:
        infer_signature(models)
    assert message in str(error.value)


def test_tensor_without_batch_axis_is_rejected() -> None:
    rate = TensorSignature(name="sr", datatype=Datatype.INT64, shape=())
    found = model("vad.onnx", output("y", 1))
    outlier = InspectedModel(
        file="vad.onnx",
        signature=found.signature.model_copy(update={"inputs": (rate,)}),
        sample=TrialRun(inputs=((),), outputs=(output("y", 1),)),
    )
    with pytest.raises(ModelInvalidError, match=r"vad\.onnx: 'sr' has no batch axis"):
        infer_signature([outlier])


def test_model_search_skips_hidden_and_external_data_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("fold10.onnx", "fold2.onnx", "fold2.onnx.data", "notes.txt", ".old/fold1.onnx", "more/a.pt2"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()

    def names(*typed: str) -> list[str]:
        return [str(file.path) for file in find_model_files(typed)[0]]

    assert names("fold*") == ["fold2.onnx", "fold10.onnx"]
    assert names("fold10.onnx", "fold2.onnx", "fold2.onnx.data") == ["fold10.onnx", "fold2.onnx"]
    assert names("more", "hf://a/b/c.onnx", "fold2.onnx") == ["more/a.pt2", "/a/b/c.onnx", "fold2.onnx"]
    skipped = find_model_files([".", "fold2.onnx"])[1]
    assert sorted(str(path) for paths in skipped.values() for path in paths) == [".old", "fold2.onnx", "notes.txt"]
    assert names(".") == ["fold2.onnx", "fold10.onnx", "more/a.pt2"]


@pytest.mark.parametrize(
    ("files", "names"),
    [
        (["m/fold_0.onnx", "m/Fold 1.onnx"], ("fold-0", "fold-1")),
        (["m/fold0/model.onnx", "m/fold1/model.onnx"], ("fold0", "fold1")),
        (["runs/a/best/model.onnx", "runs/b/best/model.onnx"], ("a", "b")),
        (["net.pt", "net.onnx"], ("net-pt", "net-onnx")),
        (["a/x.onnx", "b/x.onnx", "b/y.onnx"], ("a-x", "b-x", "b-y")),
        (["模型.onnx"], ("member",)),
        (["/someone/bert-tiny/onnx/model.onnx"], ("bert-tiny",)),
        (["/models/model.onnx"], ("model",)),
    ],
)
def test_member_names_are_derived_from_paths(files: list[str], names: tuple[str, ...]) -> None:
    assert derive_member_names([Path(file) for file in files]) == names


def test_ensemble_name_skips_generic_folders() -> None:
    assert (
        derive_ensemble_name([Path("/home/me/Iris 2/models/a.onnx"), Path("/home/me/Iris 2/models/b.onnx")]) == "iris-2"
    )
    assert derive_ensemble_name([Path("/models/a.onnx")]) == "ensemble"


def test_file_uri_is_relative_for_nearby_files() -> None:
    assert file_uri(Path("/srv/models/a.onnx"), Path("/srv")) == "file://./models/a.onnx"
    assert file_uri(Path("/srv/models/a b.onnx"), Path("/srv/manifests")) == "file://../models/a%20b.onnx"
    assert file_uri(Path("/mnt/a.onnx"), Path("/srv/manifests/here")) == "file:///mnt/a.onnx"


tensors = st.builds(
    EnsembleTensor,
    name=st.from_regex(r"\A[A-Za-z0-9_.:/-]{1,20}\Z")
    | st.sampled_from(["y", "no", "null", "1", "1e3", "0x1", "~", "-"]),
    datatype=st.sampled_from(Datatype),
    shape=st.lists(st.integers(2, 99) | st.just(-1), min_size=1, max_size=4).map(tuple),
    max_length=st.none() | st.integers(1, 2048),
    comment=st.sampled_from(["", "a choice: 'this', not {that} # or"]),
).filter(lambda tensor: tensor.name != "~")


@pytest.mark.lengthy
@given(
    inputs=st.lists(tensors, min_size=1, max_size=3, unique_by=lambda tensor: tensor.name),
    outputs=st.lists(tensors, min_size=1, max_size=3, unique_by=lambda tensor: tensor.name),
    predictions=st.sampled_from([Predictions.PROBABILITIES, Predictions.VALUES]),
    name=st.from_regex(r"\A[a-z]([-a-z0-9]{0,8}[a-z0-9])?\Z"),
    digest=st.sampled_from(["0" * 64, "1" * 30 + "e" + "2" * 33, "ab" * 32]),
)
def test_any_signature_round_trips_through_manifest(
    inputs: list[EnsembleTensor], outputs: list[EnsembleTensor], predictions: Predictions, name: str, digest: str
) -> None:
    signature = EnsembleSignature(tuple(inputs), tuple(outputs), predictions, (MemberOverrides(),))
    member = MemberEntry(name, "file://./a%20b.onnx", ModelFormat.ONNX, digest, MemberOverrides())
    found = load_manifest(render_manifest(name, signature, [member], Rule.MEAN), folder="/models").ensemble
    assert (found.metadata.name, found.spec.members[0].name) == (name, name)
    assert found.spec.members[0].model.uri == "file:///models/a b.onnx"
    assert found.spec.combination.predictions is predictions
    for tensor, spec in zip((*inputs, *outputs), (*found.spec.inputs, *found.spec.outputs), strict=True):
        assert (spec.name, spec.datatype, spec.shape) == (tensor.name, tensor.datatype, tensor.shape)
        assert spec.max_length == (tensor.max_length or 1024)


def test_long_class_list_is_wrapped() -> None:
    names = tuple(f"tench {i}, Tinca tinca" for i in range(1000))
    scores = EnsembleTensor("p", Datatype.FP32, (1000,), classes=names, comment="why")
    signature = EnsembleSignature(
        (EnsembleTensor("x", Datatype.FP32, (4,)),), (scores,), Predictions.PROBABILITIES, (MemberOverrides(),)
    )
    text = render_manifest(
        "m", signature, [MemberEntry("m", "file://./m.onnx", ModelFormat.ONNX, "a" * 64, MemberOverrides())], Rule.MEAN
    )
    assert max(map(len, text.splitlines())) <= 120
    assert load_manifest(text, folder="/models").ensemble.spec.outputs[0].classes == names


@given(
    st.lists(st.text(min_size=1, max_size=5) | st.sampled_from(["no", "1", "1e3", "a: b, c"]), min_size=2, unique=True)
)
def test_any_class_names_round_trip_through_manifest(names: list[str]) -> None:
    overrides = MemberOverrides(classes=tuple(names[::-1]))
    scores = EnsembleTensor("p", Datatype.FP32, (len(names),), classes=tuple(names))
    label = EnsembleTensor("label", Datatype.INT64, (), rule=Rule.HARD_VOTE)
    x = EnsembleTensor("x", Datatype.FP32, (4,))
    signature = EnsembleSignature((x,), (scores, label), Predictions.PROBABILITIES, (overrides,))
    member = MemberEntry("m", "file://./m.onnx", ModelFormat.ONNX, "a" * 64, overrides)
    spec = load_manifest(render_manifest("e", signature, [member], Rule.MEAN), folder="/models").ensemble.spec
    assert (spec.outputs[0].classes, spec.members[0].classes) == (tuple(names), overrides.classes)
    assert spec.outputs[1].rule is Rule.HARD_VOTE


def write_fold(path: Path, seed: int, features: int = 4, activation: str = "Softmax") -> Path:
    weights = np.random.default_rng(seed).normal(size=(features, 3)).astype(np.float32)
    graph = helper.make_graph(
        [helper.make_node("MatMul", ["x", "w"], ["raw"]), helper.make_node(activation, ["raw"], ["y"])],
        "fold",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", features])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, ["rows", 3])],
        [numpy_helper.from_array(weights, "w")],
    )
    path.parent.mkdir(exist_ok=True)
    onnx.save(helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8), path)
    return path


@pytest.mark.lengthy
def test_init_on_folder_writes_manifest_and_reports_skipped_files(ensemblectl: Run, tmp_path: Path) -> None:
    for i in (0, 2, 10):
        write_fold(tmp_path / "iris" / f"fold{i}.onnx", i, activation="Identity")
    (tmp_path / "iris" / "weights.pt").write_bytes(b"\x80\x04pickled")
    manifest = tmp_path / "ensemble.yaml"
    command = [sys.executable, "-m", "ensemblectl", "init", "iris", "--rule", "median"]
    with manifest.open("w") as file:
        done = subprocess.run(command, stdout=file, stderr=subprocess.PIPE, text=True, cwd=tmp_path, env=os.environ)
    assert done.returncode == 0, done.stderr
    messages = [line for line in done.stderr.splitlines() if not line.startswith("inspecting: ")]  # if it is slow
    assert messages[0].startswith("skipped iris/weights.pt (")
    assert "WARNING: this is a guess: output 'y'" in done.stderr
    found = load_manifest(manifest.read_text(), folder=str(tmp_path)).ensemble
    assert found.metadata.name == "iris"
    assert [member.name for member in found.spec.members] == ["fold0", "fold2", "fold10"]
    assert found.spec.members[2].model.uri == (tmp_path / "iris" / "fold10.onnx").as_uri()
    assert (found.spec.combination.rule, found.spec.combination.predictions) == (Rule.MEDIAN, Predictions.LOGITS)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("activations", "expected"),
    [
        (["Softmax"] * 5, "5 models with 1 architecture"),
        pytest.param(["Softmax"] * 3 + ["Identity"], "4 models with 2 architectures", marks=pytest.mark.slow),
        (["Identity"] * 2 + ["Softmax"] * 3 + ["Neg"], "6 models with 3 architectures"),
    ],
)
def test_comment_counts_members_per_architecture(
    ensemblectl: Run, tmp_path: Path, activations: list[str], expected: str
) -> None:
    files = [write_fold(tmp_path / f"{i}.onnx", i, activation=each) for i, each in enumerate(activations)]
    done = ensemblectl("init", *files)
    assert f"\n  members:  # {expected}\n" in done.stdout, done.stderr


@pytest.mark.lengthy
def test_remote_models_are_fetched_and_pinned(ensemblectl: Run, tmp_path: Path) -> None:
    """Remote models can be mixed with local files; the manifest keeps their URIs."""
    for i in range(2):
        write_fold(tmp_path / "published" / f"fold{i}.onnx", i)
    overrides = write_fold(tmp_path / "own.onnx", 2)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Quiet, directory=tmp_path)) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        base = f"http://127.0.0.1:{server.server_port}/published"
        done = ensemblectl("init", overrides, f"{base}/fold0.onnx", f"{base}/fold1.onnx", "--name", "three")
        missing = ensemblectl("init", f"{base}/fold7.onnx")
        server.shutdown()
    assert done.returncode == 0, done.stderr
    members = load_manifest(done.stdout, folder=str(tmp_path)).ensemble.spec.members
    assert [member.name for member in members] == ["own", "fold0", "fold1"]
    assert [member.model.uri for member in members[1:]] == [f"{base}/fold0.onnx", f"{base}/fold1.onnx"]
    digest = sha256((tmp_path / "published" / "fold1.onnx").read_bytes()).hexdigest()
    assert members[2].model.sha256 == digest
    assert missing.returncode == 66 and "fold7.onnx" in missing.stderr and missing.stderr.count("\n") == 1


class Quiet(SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass


def test_remote_model_names_are_derived_from_uris() -> None:
    files, _ = find_model_files(["hf://someone/bert-tiny/onnx/model.onnx", "hf://someone/bert-mini/onnx/model.onnx"])
    found = [file.path for file in files]
    assert derive_member_names(found) == ("bert-tiny", "bert-mini")
    assert derive_ensemble_name(found[:1]) == "bert-tiny"


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["a.onnx", "b.onnx"], 68, "incompatible models: "),
        (["a.onnx", "notes.txt"], 68, "notes.txt: "),
        (["none*.onnx"], 66, "none*.onnx: No such file"),
        (["a.onnx", "--name", "Iris"], 65, "--name: got 'Iris', expected lower-case letters"),
        (["a.onnx", "--rule", "average"], 65, "--rule: got 'average', expected one of Mean,"),
        (["a.onnx", "--rule", "stacking"], 65, "--rule: Stacking needs a model of its own"),
    ],
)
def test_invalid_init_arguments_give_one_line_error(
    ensemblectl: Run, tmp_path: Path, arguments: list[Any], code: int, message: str
) -> None:
    write_fold(tmp_path / "a.onnx", 0)
    write_fold(tmp_path / "b.onnx", 0, features=5)
    (tmp_path / "notes.txt").write_text("notes")
    done = ensemblectl("init", *(tmp_path / a if "." in a else a for a in arguments))
    assert (done.returncode, done.stdout) == (code, "")
    assert message in done.stderr and done.stderr.count("\n") == 1


@given(st.data())
def test_runtime_matches_inputs_for_any_names_and_order(data: st.DataObject) -> None:
    """Each input has a unique size, which reveals a wrong match."""
    names = data.draw(st.lists(st.sampled_from(["ids", "mask", "a[0]", "b[0]", "x y", "é"]), min_size=1, unique=True))
    sizes = dict(zip(names, range(2, 9), strict=False))
    models = [model("first", output("y", 3, sums=True), **{name: (sizes[name],) for name in names})]
    for number in range(2):
        overrides = dict(sizes)
        if data.draw(st.booleans()):  # rename one input
            overrides = {name + "?" if name == names[-1] else name: size for name, size in overrides.items()}
        order = data.draw(st.permutations(list(overrides)))
        models.append(model(str(number), output("y", 3, sums=True), **{name: (overrides[name],) for name in order}))
    try:
        found = infer_signature(models)
    except ModelInvalidError:
        return  # the names do not determine an order
    specs = [TensorSpec(name=x.name, datatype=x.datatype, shape=x.shape) for x in found.inputs]
    for one, own_names in zip(models, found.overrides, strict=True):
        places = match_tensors("inputs", [tensor.name for tensor in one.signature.inputs], specs, own_names.inputs)
        assert [one.inputs[place].shape for place in places] == [(-1, *spec.shape) for spec in specs]
