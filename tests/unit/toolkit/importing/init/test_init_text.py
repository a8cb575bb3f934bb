"""`ensemblectl init --text`: per-model tokenizers, and class names from config.json."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from ensemble_operator.api.manifest import load_manifest
from ensemble_runtime.config import Datatype, ModelFormat, Truncation
from ensemblectl.importing.init.outputs.classes import merge_class_orders
from support.language_models import write_repository

Run = Callable[..., subprocess.CompletedProcess[str]]


@pytest.mark.lengthy
def test_text_ensemble_uses_each_models_tokenizer_and_classes(
    ensemblectl: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write_repository(tmp_path / "a", {"good": (0, 4), "bad": (4, 0)}, ["NEGATIVE", "POSITIVE"])
    write_repository(tmp_path / "b", {"a": (0, 0), "bad": (0, 9), "good": (9, 0)}, ["positive", "negative"], types=True)
    done = ensemblectl("init", "a", "b", "--text")
    assert done.returncode == 0, done.stderr
    spec = load_manifest(done.stdout, folder=str(tmp_path)).ensemble.spec
    assert [(x.name, x.datatype, x.shape, x.max_length) for x in spec.inputs] == [("text", Datatype.BYTES, (1,), 12)]
    assert [(x.name, x.classes) for x in spec.outputs] == [("logits", ("NEGATIVE", "POSITIVE"))]
    assert [member.classes for member in spec.members] == [(), ("POSITIVE", "NEGATIVE")]
    prepared = [member.prepare for member in spec.members if member.prepare]
    assert [(x.format, Path(x.uri).parts[-2:]) for x in prepared] == [
        (ModelFormat.TOKENIZER, (name, "tokenizer.json")) for name in "ab"
    ]


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("config", "options", "texts"),
    [
        ({"sbert_ce_default_activation_function": "torch.nn.modules.linear.Identity"}, (), 2),
        pytest.param(
            {"sentence_transformers": {"activation_fn": "torch.nn.modules.activation.Sigmoid"}},
            (),
            2,
            marks=pytest.mark.slow,
        ),
        pytest.param({"id2label": {"0": "ENTAILMENT", "1": "NOT_ENTAILMENT"}}, (), 2, marks=pytest.mark.slow),
        ({"id2label": {"0": "entailment", "1": "neutral"}}, ("--shape", "text=1"), 1),
        ({}, ("--shape", "text=2"), 2),
    ],
)
def test_text_pairs_follow_config_or_shape_option(
    ensemblectl: Run, tmp_path: Path, config: dict[str, object], options: tuple[str, ...], texts: int
) -> None:
    folder = write_repository(tmp_path / "a", {"good": (0, 4), "bad": (4, 0)})
    (folder / "config.json").write_text(json.dumps(config))
    done = ensemblectl("init", folder, "--text", *options)
    assert done.returncode == 0, done.stderr
    assert load_manifest(done.stdout, folder=str(tmp_path)).ensemble.spec.inputs[0].shape == (texts,)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("config", "positions", "length", "side", "message"),
    [
        ({"model_max_length": 8, "truncation_side": "left"}, 12, 8, "Left", "saved with a length of 4"),
        (None, 12, 4, "Right", "as by its tokenizer"),
        ({"model_max_length": 512}, 12, 12, "Right", "the most that the model accepts"),
        ({"model_max_length": 2048}, 2048, 2048, "Right", "as by its tokenizer"),
        ({"model_max_length": int(1e30)}, 2048, 1024, "Right", "sets no limit"),
        ({"model_max_length": 131072}, 9000, 8192, "Right", "allows 131072"),
    ],
)
def test_truncation_is_written_and_reported(
    ensemblectl: Run,
    tmp_path: Path,
    config: dict[str, object] | None,
    positions: int,
    length: int,
    side: str,
    message: str,
) -> None:
    folder = write_repository(tmp_path / "a", {"good": (0, 4), "bad": (4, 0)}, positions=positions)
    (folder / "tokenizer_config.json").unlink()
    if config is not None:
        (folder / "tokenizer_config.json").write_text(json.dumps(config))
    done = ensemblectl("init", folder, "--text", "--verbose")
    assert done.returncode == 0, done.stderr
    spec = load_manifest(done.stdout, folder=str(tmp_path)).ensemble.spec
    assert spec.members[0].prepare.truncation == Truncation(max_length=length, side=side)
    assert spec.inputs[0].max_length == length
    assert spec.inputs[0].max_bytes >= max(65536, 16 * length)
    assert message in done.stderr
    assert "maxBytes" in done.stderr
    assert "skipped" not in done.stderr


@pytest.mark.lengthy
def test_text_pairs_take_two_columns_of_the_data(ensemblectl: Run, tmp_path: Path) -> None:
    folder = write_repository(tmp_path / "a", {"good": (0, 4), "bad": (4, 0)})
    (tmp_path / "rows.csv").write_text("id,query,passage\n1,good,bad\n")
    done = ensemblectl("init", folder, "--text", "--shape", "text=2", "--data", tmp_path / "rows.csv", "--no-verify")
    assert done.returncode == 0, done.stderr
    (text,) = load_manifest(done.stdout, folder=str(tmp_path)).ensemble.spec.inputs
    assert (text.shape, text.columns) == ((2,), ("query", "passage"))


def test_damaged_tokenizer_config_is_rejected(ensemblectl: Run, tmp_path: Path) -> None:
    folder = write_repository(tmp_path / "a", {"good": (0, 4), "bad": (4, 0)})
    (folder / "tokenizer_config.json").write_text('{"truncation_side": "le')
    rejected = ensemblectl("init", folder / "model.onnx", "--text")
    assert (rejected.returncode, rejected.stdout) == (68, "")
    assert "not a valid tokenizer_config.json" in rejected.stderr


@pytest.mark.lengthy
def test_three_texts_per_row_are_rejected(ensemblectl: Run, tmp_path: Path) -> None:
    folder = write_repository(tmp_path / "a", {"good": (0, 4), "bad": (4, 0)})
    rejected = ensemblectl("init", folder, "--text", "--shape", "text=3")
    assert (rejected.returncode, rejected.stdout) == (65, "") and "text=2 for pairs" in rejected.stderr


@pytest.mark.lengthy
def test_incompatible_tokens_error_suggests_text_option(ensemblectl: Run, tmp_path: Path) -> None:
    for name, words in (("a", ("good", "bad")), ("b", ("bad", "good")), ("typed", ("good", "bad"))):
        write_repository(tmp_path / name, dict.fromkeys(words, (0, 4)), types=name == "typed")
    for other, message in (
        ("b", "vocabularies differ; pass --text"),
        ("typed", "takes input_ids, attention_mask, token_type_ids, but"),
    ):
        rejected = ensemblectl("init", tmp_path / "a", tmp_path / other)
        assert (rejected.returncode, rejected.stdout) == (68, "") and message in rejected.stderr
    alone = ensemblectl("init", tmp_path / "a").stdout
    assert "input_ids" in alone and "tokenizer.json" not in alone


@pytest.mark.lengthy
def test_missing_tokenizer_is_reported(ensemblectl: Run, tmp_path: Path) -> None:
    folder = write_repository(tmp_path / "a", {"good": (0, 4), "bad": (4, 0)})
    (folder / "tokenizer.json").unlink()
    rejected = ensemblectl("init", folder, "--text")
    assert (rejected.returncode, rejected.stdout) == (68, "")
    assert "no tokenizer.json beside it" in rejected.stderr


def test_class_names_ignore_case_unless_it_distinguishes_classes() -> None:
    assert merge_class_orders([("NO", "YES"), ("yes", "no")]) == (("NO", "YES"), [(), ("YES", "NO")])
    assert merge_class_orders([("a", "A"), ("A", "a")]) == (("a", "A"), [(), ("A", "a")])
