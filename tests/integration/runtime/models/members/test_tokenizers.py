"""Language models with server-side tokenization."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from ensemble_runtime.config import Datatype, Device, Member, ModelFormat, ModelSource, TensorSpec, Truncation
from ensemble_runtime.config.model_description import DescriptionRequest
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.base import Model
from ensemble_runtime.models.backends.checks import warm_up
from ensemble_runtime.models.backends.tokenizer import CPU_BUCKETS, GPU_BUCKETS, BucketLimits, bucket_by_length
from ensemble_runtime.models.backends.torch.graph import suppress_warnings
from ensemble_runtime.models.engines.fusion.group import FusionGroup
from ensemble_runtime.models.members.fusion import fuse_members
from ensemble_runtime.models.members.loader import load_member
from ensemblectl.importing.describe.models import describe
from support.language_models import write_repository, write_tokenizer

Behind = Callable[..., Model]
TEXT = TensorSpec(name="text", datatype=Datatype.BYTES, shape=(1,))
LOGITS = TensorSpec(name="logits", datatype=Datatype.FP32, shape=(2,))
FILMS = {"good": (0, 4), "bad": (4, 0), "film": (0, 0)}


def rows(*texts: str | tuple[str, str]) -> list[np.ndarray]:
    return [np.array([[part.encode() for part in ([t] if isinstance(t, str) else t)] for t in texts], TEXT.numpy)]


def member_of(model: Path, tokenizer: Path, kind: ModelFormat = ModelFormat.ONNX, name: str = "m") -> Member:
    sources = [
        ModelSource(uri=path.as_uri(), format=each, sha256=hashlib.sha256(path.read_bytes()).hexdigest())
        for path, each in ((model, kind), (tokenizer, ModelFormat.TOKENIZER))
    ]
    return Member(name=name, model=sources[0], prepare=sources[1])


@pytest.fixture
def load_tokenized(core: Device) -> Behind:
    """Return a function that loads a model with a tokenizer."""

    def run(model: Path, tokenizer: Path, text: TensorSpec = TEXT, kind: ModelFormat = ModelFormat.ONNX) -> Model:
        return load_member(member_of(model, tokenizer, kind), model, (text,), (LOGITS,), core, prepare=tokenizer)

    return run


def test_batched_texts_match_single_texts(load_tokenized: Behind, tmp_path: Path) -> None:
    folder = write_repository(tmp_path / "films", FILMS)
    model = load_tokenized(folder / "model.onnx", folder / "tokenizer.json")
    warm_up("m", model, (TEXT,), (LOGITS,), 8)
    (together,) = model.predict(rows("Good", "a BAD bad film", "", "nothing of it"))
    # The tokens between the start and end markers; padding does not count.
    np.testing.assert_allclose(together, [[0, 4 / 3], [8 / 6, 0], [0, 0], [0, 0]], rtol=1e-6)
    together = together.copy()
    alone = [model.predict(rows(text))[0][0].copy() for text in ("Good", "a BAD bad film")]
    np.testing.assert_allclose(together[:2], alone, rtol=1e-6)


def test_text_is_truncated_at_model_or_manifest_limit(
    load_tokenized: Behind, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    folder = write_repository(tmp_path / "films", FILMS, positions=12)
    files = folder / "model.onnx", folder / "tokenizer.json"
    long = rows("bad " * 10 + "good " * 100)
    np.testing.assert_allclose(load_tokenized(*files).predict(long)[0], [[40 / 12, 0]], rtol=1e-6)
    assert capfd.readouterr().err == ""  # ONNX Runtime would log every probed length
    short = TEXT.model_copy(update={"max_length": 6})
    np.testing.assert_allclose(load_tokenized(*files, short).predict(long)[0], [[16 / 6, 0]], rtol=1e-6)


def test_side_comes_from_manifest_or_else_from_file(
    core: Device, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder = write_repository(tmp_path / "films", FILMS, positions=12)
    model, file = folder / "model.onnx", folder / "tokenizer.json"
    tokenizer = write_tokenizer(file, list(FILMS))
    tokenizer.enable_truncation(4, direction="left")
    tokenizer.save(str(file))

    def predict(truncation: Truncation | None) -> np.ndarray:
        member = member_of(model, file)
        prepare = member.prepare.model_copy(update={"truncation": truncation})
        member = member.model_copy(update={"prepare": prepare})
        loaded = load_member(member, model, (TEXT,), (LOGITS,), core, prepare=file)
        return loaded.predict(rows("bad " * 20 + "good " * 20))[0]

    np.testing.assert_allclose(predict(Truncation(max_length=6)), [[0, 16 / 6]], rtol=1e-6)
    np.testing.assert_allclose(predict(Truncation(max_length=6, side="Right")), [[16 / 6, 0]], rtol=1e-6)
    assert "prepare.truncation" not in caplog.text
    np.testing.assert_allclose(predict(None), [[0, 40 / 12]], rtol=1e-6)
    assert "length of 4 tokens" in caplog.text


def test_members_that_truncate_differently_are_not_fused(tmp_path: Path) -> None:
    folder = write_repository(tmp_path / "films", FILMS)
    plain = member_of(folder / "model.onnx", folder / "tokenizer.json")
    members = [plain]
    for truncation in (Truncation(side="Left"), Truncation(max_length=8)):
        prepare = plain.prepare.model_copy(update={"truncation": truncation})
        members.append(plain.model_copy(update={"prepare": prepare}))
    assert len({member.fusion_key for member in members}) == 3
    assert members[0].digest == members[1].digest != members[2].digest  # only the length changes the cost


def test_text_pairs_get_token_type_ids(load_tokenized: Behind, tmp_path: Path) -> None:
    folder = write_repository(tmp_path / "films", FILMS, types=True)
    pair = TensorSpec(name="text", datatype=Datatype.BYTES, shape=(2,))
    model = load_tokenized(folder / "model.onnx", folder / "tokenizer.json", pair)
    (answer,) = model.predict(rows(("good", "bad"), ("bad film", "good")))
    np.testing.assert_allclose(answer, [[40 / 23, 4 / 23], [4 / 24, 40 / 24]], rtol=1e-6)


def test_fused_members_tokenize_once(load_tokenized: Behind, core: Device, tmp_path: Path) -> None:
    scores = [{"good": (0, 4), "bad": (4, 0)}, {"good": (1, 2), "bad": (3, 1)}]
    folders = [write_repository(tmp_path / str(i), each) for i, each in enumerate(scores)]
    tokenizer, paths = folders[0] / "tokenizer.json", [folder / "model.onnx" for folder in folders]
    members = [member_of(path, tokenizer, name=path.parent.name) for path in paths]
    models = [load_tokenized(path, tokenizer) for path in paths]
    together = fuse_members(FusionGroup(members, models, paths, (TEXT,), (LOGITS,), core), 4)
    texts = rows("good", "a bad, bad film")
    expected = [model.predict(texts)[0].copy() for model in models]
    np.testing.assert_allclose(together.predict(texts), expected, rtol=1e-5)


def test_torch_model_works_with_tokenizer(load_tokenized: Behind, tmp_path: Path) -> None:
    class Counts(torch.nn.Module):
        def forward(self, tokens: torch.Tensor) -> torch.Tensor:
            return torch.stack([(tokens == 4).sum(1), (tokens == 5).sum(1)], 1).float()

    with suppress_warnings():
        torch.jit.script(Counts()).save(tmp_path / "counts.pt")
    write_tokenizer(tmp_path / "tokenizer.json", ["good", "bad"])
    model = load_tokenized(tmp_path / "counts.pt", tmp_path / "tokenizer.json", kind=ModelFormat.TORCH_SCRIPT)
    assert model.predict(rows("good bad good", "bad"))[0].tolist() == [[2, 1], [0, 1]]


def test_invalid_tokenizer_use_is_rejected(
    load_tokenized: Behind, onnx_mlp: Callable[..., Path], tmp_path: Path
) -> None:
    folder = write_repository(tmp_path / "films", FILMS)
    model, tokenizer = folder / "model.onnx", folder / "tokenizer.json"
    with pytest.raises(ModelInvalidError, match=r"`prepare`: cannot be read as a tokenizer\.json"):
        load_tokenized(model, folder / "config.json")
    with pytest.raises(ModelInvalidError, match=r"one input of BYTES, of shape \[1\].*'text' BYTES \[3\]"):
        load_tokenized(model, tokenizer, TEXT.model_copy(update={"shape": (3,)}))
    with pytest.raises(ModelInvalidError, match=r"returns input_ids, .*; the model takes x: map"):
        load_tokenized(onnx_mlp(), tokenizer)


def test_max_length_is_probed_with_real_tokens(tmp_path: Path) -> None:
    class Positions(torch.nn.Module):
        """As in RoBERTa, padding tokens do not advance the position."""

        def __init__(self) -> None:
            super().__init__()
            self.table = torch.nn.Embedding(21, 2)

        def forward(self, input_ids: torch.Tensor) -> torch.Tensor:
            return self.table((input_ids != 1).cumsum(1)).sum(1)

    with suppress_warnings():
        torch.jit.trace(Positions(), torch.ones(2, 5, dtype=torch.int64)).save(tmp_path / "positions.pt")
    (found,) = describe(DescriptionRequest(files=(str(tmp_path / "positions.pt"),)), tmp_path / "cache")
    assert found.sample and found.sample.max_length == 20


def test_long_text_does_not_pad_short_texts(load_tokenized: Behind, tmp_path: Path) -> None:
    folder = write_repository(tmp_path / "films", FILMS, positions=700)
    model = load_tokenized(folder / "model.onnx", folder / "tokenizer.json")
    texts = [("good " if i % 2 else "bad ") * (600 if i == 3 else 1 + i % 5) for i in range(12)]
    together = model.predict(rows(*texts))[0].copy()
    np.testing.assert_allclose(together, [model.predict(rows(text))[0][0].copy() for text in texts], rtol=1e-5)
    assert [len(part) for part in bucket_by_length([5, 6, 600, 7, 3], GPU_BUCKETS)] == [4, 1]
    assert [len(part) for part in bucket_by_length([5, 6, 40, 7, 38], CPU_BUCKETS)] == [3, 2]


@given(st.lists(st.integers(0, 512), min_size=1, max_size=128), st.sampled_from([CPU_BUCKETS, GPU_BUCKETS]))
def test_buckets_cover_each_row_once_within_token_limit(lengths: list[int], limits: BucketLimits) -> None:
    parts = bucket_by_length(lengths, limits)
    assert sorted(row for part in parts for row in part) == list(range(len(lengths)))
    assert all(len(part) * max(lengths[row] for row in part) <= limits.tokens for part in parts)
