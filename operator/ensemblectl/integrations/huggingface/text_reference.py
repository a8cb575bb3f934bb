"""The reference of a text member: the tokenizer and the model of transformers."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import numpy as np

from ensemble_runtime.config import Member, ModelFormat, ModelSource, OutputKind
from ensemble_runtime.config.model_description import EXPORT_SOURCE_KEY
from ensemblectl.checking.verify.references.libraries.base import (
    Array,
    Hypothesis,
    Outputs,
    Reference,
    ReferenceFailedError,
    Subject,
)
from ensemblectl.checking.verify.references.libraries.networks import open_session, run_session
from ensemblectl.checking.verify.references.libraries.rows import UserRows, select_texts

_COMMON_LENGTHS = (64, 128, 256, 384, 512, 1024)
_WEIGHT_FILES = ("model.safetensors", "pytorch_model.bin")
_SETTINGS_FILES = ("config.json", "tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "modules.json")
_UNSET_LENGTH = 10**9
"""transformers stores a huge `model_max_length` if a tokenizer has none."""

Network = Callable[[Mapping[str, Array]], Outputs]
"""Runs a model on the arrays that its tokenizer returns."""


@dataclass(frozen=True)
class _Repository:
    """A local folder or a repository on the Hub, from which transformers loads."""

    name: str
    revision: str | None = None
    is_copy: bool = False
    """Whether the folder holds only the main files of a remote one."""

    def load(self, loader: Any, **options: Any) -> Any:
        return loader.from_pretrained(self.name, revision=self.revision, trust_remote_code=False, **options)

    def find(self, file: str) -> str | None:
        from transformers.utils import cached_file

        path: str | None = cached_file(
            self.name, file, revision=self.revision, _raise_exceptions_for_missing_entries=False
        )
        return path

    def read_json(self, file: str) -> Any:
        path = self.find(file)
        return {} if path is None else json.loads(Path(path).read_bytes())


@dataclass(frozen=True)
class _Pipeline:
    """A tokenizer with its truncation settings, and a network."""

    tokenizer: Any
    network: Network
    texts: Array
    max_length: int | None
    side: str

    def predict(self, rows: Array) -> Outputs:
        """Run one text at a time, so that the reference needs no padding."""
        self.tokenizer.truncation_side = self.side
        results = []
        for texts in self.texts[rows]:
            is_truncated = self.max_length is not None
            tokens = self.tokenizer(*texts, truncation=is_truncated, max_length=self.max_length, return_tensors="np")
            results.append(self.network(tokens))
        return {name: np.concatenate([result[name] for result in results]) for name in results[0]}

    def list_hypotheses(self, other_lengths: tuple[int, ...]) -> Iterator[Hypothesis]:
        """Yield the other truncation settings that the server may use."""
        other_side = "left" if self.side == "right" else "right"
        yield Hypothesis(
            f"the tokenizer truncates long texts on the {other_side}, and transformers on the {self.side}",
            replace(self, side=other_side).predict,
        )
        for length in dict.fromkeys(other_lengths):
            if length != self.max_length:
                cause = f"the tokenizer truncates texts to {length} tokens, and transformers to {self.max_length}"
                yield Hypothesis(cause, replace(self, max_length=length).predict)

    def list_traits(self, rows: Array) -> dict[str, Array]:
        """Return the properties of texts that tokenizers most often treat differently."""
        texts = self.texts[rows]
        lengths = np.array([len(self.tokenizer(*row, verbose=False)["input_ids"]) for row in texts])
        joined = ["".join(row) for row in texts]
        limits = sorted({*_COMMON_LENGTHS, self.max_length or 0} - {0}, reverse=True)
        traits = {f"have more than {limit} tokens, so check the truncation": lengths > limit for limit in limits}
        traits["have capital letters, so check the tokenizer's casing"] = np.array([x != x.lower() for x in joined])
        traits["have characters beyond ASCII, so check the tokenizer"] = np.array([not x.isascii() for x in joined])
        return traits


def choose_reference(member: Member) -> Callable[[Subject, UserRows], Reference] | None:
    """Return the reference of a network that has a tokenizer."""
    has_tokenizer = member.prepare is not None and member.prepare.format == ModelFormat.TOKENIZER
    is_network = member.model.format in (ModelFormat.ONNX, ModelFormat.TORCH_SCRIPT, ModelFormat.TORCH_EXPORT)
    return open_text_reference if has_tokenizer and is_network else None


def open_text_reference(subject: Subject, rows: UserRows) -> Reference:
    """Load the model from which a member was exported, or else only its tokenizer.

    Raises:
        ReferenceFailedError: transformers cannot load from the member's location.
    """
    import transformers

    transformers.utils.logging.disable_progress_bar()
    transformers.utils.logging.set_verbosity_error()
    texts = select_texts(subject, rows)
    exported = _locate_tokenizer(subject)
    config = exported.read_json("config.json")
    notes = []
    try:
        original = _find_original(exported, config)
        if original.find("modules.json") and "sentence_embedding" in _list_output_names(subject):
            return _open_sentence_transformer(original, subject, texts)
        network = _load_network(original, config)
        library = f"transformers {transformers.__version__}"
    except (OSError, ValueError, ImportError, AttributeError, ReferenceFailedError) as error:
        original = exported
        network = _load_onnx_network(subject)
        library = f"transformers {transformers.__version__} (tokenizer only)"
        notes.append(f"the network ran in ONNX Runtime, because the original model is unavailable: {error}")
    tokenizer = _load_tokenizer(original, exported)
    default = _Pipeline(tokenizer, network, texts, _choose_length(tokenizer, config), tokenizer.truncation_side)
    max_length, side = _read_truncation(subject, config, default.max_length, default.side)
    pipeline = replace(default, max_length=max_length, side=side)
    is_declared = (max_length, side) != (default.max_length, default.side)
    declared_lengths = tuple(spec.max_length for spec in subject.inputs if spec.text)
    labels = config.get("id2label", {})
    return Reference(
        library,
        pipeline.predict,
        tuple(labels[key] for key in sorted(labels, key=int)),
        returns_logits=True if original is not exported else None,
        list_hypotheses=partial(pipeline.list_hypotheses, (*declared_lengths, *_COMMON_LENGTHS)),
        list_traits=pipeline.list_traits,
        notes=notes,
        overridden_calls={_describe_truncation(max_length, side): default.predict} if is_declared else {},
        score_kind=find_score_kind(config),
    )


def _read_truncation(
    subject: Subject, config: Mapping[str, Any], max_length: int | None, side: str
) -> tuple[int | None, str]:
    """Return the length and the side that the manifest declares. `max_length` and `side` are those of the library."""
    declared = subject.member.prepare.truncation if subject.member.prepare else None
    if declared is None:
        return max_length, side
    if declared.max_length is not None:
        limits = [spec.max_length for spec in subject.inputs if spec.text]
        max_length = min(declared.max_length, config.get("max_position_embeddings") or _UNSET_LENGTH, *limits)
    return max_length, side if declared.side is None else declared.side.value.lower()


def _describe_truncation(max_length: int | None, side: str) -> str:
    return f"the manifest truncates texts on the {side} to {max_length} tokens, unlike the saved tokenizer"


def find_score_kind(config: Mapping[str, Any]) -> OutputKind | None:
    """Return how the pipelines of transformers interpret the logits of a classifier with several classes."""
    if config.get("problem_type") == "multi_label_classification":
        return OutputKind.MULTI_LABEL
    architecture = (config.get("architectures") or [""])[0]
    has_one_output = len(config.get("id2label", ())) == 1
    return OutputKind.MULTI_CLASS if architecture.endswith("Classification") and not has_one_output else None


def _locate_tokenizer(subject: Subject) -> _Repository:
    """Prefer the tokenizer that was saved with the model, since the manifest may name a wrong one."""
    assert subject.member.prepare is not None
    beside_model = _locate(subject, subject.member.model)
    return beside_model if beside_model.find("tokenizer.json") else _locate(subject, subject.member.prepare)


def _locate(subject: Subject, source: ModelSource) -> _Repository:
    """Return the folder or the repository that holds a file."""
    address = urlsplit(source.uri)
    if address.scheme != "hf":
        folder = subject.fetch_folder(source.uri, (*_SETTINGS_FILES, *_WEIGHT_FILES))
        return _Repository(str(folder), is_copy=address.scheme != "file")
    name, _, revision = address.path.split("/")[1].partition("@")
    return _Repository(f"{address.netloc}/{name}", unquote(revision) or None)


def _find_original(exported: _Repository, config: Mapping[str, Any]) -> _Repository:
    """Return the model that `ensemblectl export` has recorded, or the repository itself if it has weights."""
    source = config.get(EXPORT_SOURCE_KEY)
    if source is None:
        if not any(map(exported.find, (*_WEIGHT_FILES, "model.safetensors.index.json"))):
            raise ReferenceFailedError("no weights are beside the tokenizer, and config.json names no source")
        return replace(exported)
    if "folder" not in source:
        return _Repository(source["repository"], source.get("revision"))
    if exported.is_copy:
        raise ReferenceFailedError(f"it was in the local folder {source['folder']}")
    folder = Path(exported.name, source["folder"]).resolve()
    if not folder.is_dir():
        raise ReferenceFailedError(f"{folder} does not exist")
    return _Repository(str(folder))


def _load_network(repository: _Repository, config: Mapping[str, Any]) -> Network:
    import torch
    import transformers

    architecture = (config.get("architectures") or ["AutoModel"])[0]
    model_class = getattr(transformers, architecture)
    model = repository.load(model_class, dtype=torch.float32, weights_only=True).eval()

    def run(tokens: Mapping[str, Array]) -> Outputs:
        with torch.no_grad():
            result = model(**{name: torch.from_numpy(values) for name, values in tokens.items()}, return_dict=True)
        return {name: values.numpy() for name, values in result.items() if isinstance(values, torch.Tensor)}

    return run


def _load_onnx_network(subject: Subject) -> Network:
    if subject.member.model.format != ModelFormat.ONNX:
        raise ReferenceFailedError("the original transformers model is unavailable")
    session = open_session(subject.path)

    def run(tokens: Mapping[str, Array]) -> Outputs:
        # Some tokenizers omit the token types, which are then all 0.
        arrays = {"token_type_ids": np.zeros_like(tokens["input_ids"]), **tokens}
        return run_session(session, {subject.member.inputs.get(name, name): x for name, x in arrays.items()})

    return run


def _list_output_names(subject: Subject) -> list[str]:
    if subject.member.model.format != ModelFormat.ONNX:
        return []
    return [tensor.name for tensor in open_session(subject.path).get_outputs()]


def _load_tokenizer(original: _Repository, exported: _Repository) -> Any:
    import transformers

    # Without its files, transformers builds an empty tokenizer. An adapter has those of its base model.
    repository = original if original.find("tokenizer_config.json") else exported
    if repository.find("tokenizer_config.json"):
        return repository.load(transformers.AutoTokenizer)
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_file=repository.find("tokenizer.json"))
    with suppress(TypeError):
        tokenizer.model_max_length = repository.read_json("tokenizer.json").get("truncation")["max_length"]
    return tokenizer


def _choose_length(tokenizer: Any, config: Mapping[str, Any]) -> int | None:
    """Return the length of `truncation=True`, or the model's number of positions if that is lower."""
    limits = [tokenizer.model_max_length, config.get("max_position_embeddings") or _UNSET_LENGTH]
    length: int = min(limits)
    return None if length >= _UNSET_LENGTH else length


def _open_sentence_transformer(repository: _Repository, subject: Subject, texts: Array) -> Reference:
    if repository.is_copy:
        raise ReferenceFailedError("sentence-transformers loads only from a local folder or the Hub")
    import sentence_transformers

    model = sentence_transformers.SentenceTransformer(
        repository.name, device="cpu", revision=repository.revision, trust_remote_code=False
    )
    default = model.max_seq_length, model.tokenizer.truncation_side
    declared = _read_truncation(subject, repository.read_json("config.json"), *default)

    def encode(max_length: int | None, side: str, rows: Array) -> Outputs:
        model.max_seq_length = max_length
        model.tokenizer.truncation_side = side
        return {"sentence_embedding": model.encode(texts[rows, 0].tolist(), show_progress_bar=False)}

    return Reference(
        f"sentence-transformers {sentence_transformers.__version__}",
        partial(encode, *declared),
        overridden_calls={} if declared == default else {_describe_truncation(*declared): partial(encode, *default)},
    )
