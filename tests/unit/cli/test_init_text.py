"""`ensemblectl init` of language models: each behind its tokenizer, with the classes that its config.json names."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from ensemble_operator.api.manifest import load_manifest
from ensemble_operator.cli.init.signature import merge_class_orders
from ensemble_runtime.config import Datatype, ModelFormat
from support.language_models import write_repository

Run = Callable[..., subprocess.CompletedProcess[str]]


def test_models_with_tokenizers_and_classes_of_their_own_become_one_ensemble_of_text(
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


@pytest.mark.parametrize(
    ("config", "typed", "texts"),
    [
        ({"sbert_ce_default_activation_function": "torch.nn.modules.linear.Identity"}, (), 2),
        ({"sentence_transformers": {"activation_fn": "torch.nn.modules.activation.Sigmoid"}}, (), 2),
        ({"id2label": {"0": "ENTAILMENT", "1": "NOT_ENTAILMENT"}}, (), 2),
        ({"id2label": {"0": "entailment", "1": "neutral"}}, ("--shape", "text=1"), 1),
        ({}, ("--shape", "text=2"), 2),
    ],
)
def test_a_row_is_a_pair_of_texts_where_publisher_or_user_says_so(
    ensemblectl: Run, tmp_path: Path, config: dict[str, object], typed: tuple[str, ...], texts: int
) -> None:
    folder = write_repository(tmp_path / "a", {"good": (0, 4), "bad": (4, 0)})
    (folder / "config.json").write_text(json.dumps(config))
    done = ensemblectl("init", folder, "--text", *typed)
    assert done.returncode == 0, done.stderr
    assert load_manifest(done.stdout, folder=str(tmp_path)).ensemble.spec.inputs[0].shape == (texts,)


def test_a_row_is_never_three_texts(ensemblectl: Run, tmp_path: Path) -> None:
    folder = write_repository(tmp_path / "a", {"good": (0, 4), "bad": (4, 0)})
    refused = ensemblectl("init", folder, "--text", "--shape", "text=3")
    assert (refused.returncode, refused.stdout) == (65, "") and "text=2 for pairs" in refused.stderr


def test_models_that_cannot_share_tokens_are_told_to_take_text(ensemblectl: Run, tmp_path: Path) -> None:
    for name, words in (("a", ("good", "bad")), ("b", ("bad", "good")), ("typed", ("good", "bad"))):
        write_repository(tmp_path / name, dict.fromkeys(words, (0, 4)), types=name == "typed")
    for other, told in (
        ("b", "the same tokens stand for other words in each of these models; with --text"),
        ("typed", "model.onnx input_ids, attention_mask, token_type_ids; with --text"),
    ):
        refused = ensemblectl("init", tmp_path / "a", tmp_path / other)
        assert (refused.returncode, refused.stdout) == (68, "") and told in refused.stderr
    alone = ensemblectl("init", tmp_path / "a").stdout
    assert "input_ids" in alone and "tokenizer.json" not in alone


def test_what_can_take_no_text_says_why(ensemblectl: Run, tmp_path: Path) -> None:
    folder = write_repository(tmp_path / "a", {"good": (0, 4), "bad": (4, 0)})
    (folder / "tokenizer.json").unlink()
    refused = ensemblectl("init", folder, "--text")
    assert (refused.returncode, refused.stdout) == (68, "")
    assert "no tokenizer.json beside it" in refused.stderr


def test_classes_whose_names_differ_in_case_are_the_same_unless_case_tells_some_apart() -> None:
    assert merge_class_orders([("NO", "YES"), ("yes", "no")]) == (("NO", "YES"), [(), ("YES", "NO")])
    assert merge_class_orders([("a", "A"), ("A", "a")]) == (("a", "A"), [(), ("A", "a")])
