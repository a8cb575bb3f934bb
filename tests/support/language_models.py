"""Small text classifiers in the layout of a Hugging Face repository: model, tokenizer and class names."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, processors

SPECIAL = ("[PAD]", "[UNK]", "[CLS]", "[SEP]")


def write_tokenizer(path: Path, words: Sequence[str]) -> Tokenizer:
    """Write a small word-level tokenizer with BERT's special tokens."""
    tokenizer = Tokenizer(models.WordLevel({word: i for i, word in enumerate((*SPECIAL, *words))}, unk_token="[UNK]"))
    tokenizer.normalizer = normalizers.Lowercase()
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.post_processor = processors.TemplateProcessing(
        single="[CLS] $A [SEP]", pair="[CLS] $A [SEP] $B:1 [SEP]:1", special_tokens=[("[CLS]", 2), ("[SEP]", 3)]
    )
    tokenizer.enable_padding(length=9)  # some repositories set these lengths, which transformers ignores
    tokenizer.enable_truncation(4)
    tokenizer.save(str(path))
    return tokenizer


def write_repository(
    folder: Path,
    scores: Mapping[str, Sequence[float]],
    classes: Sequence[str] = (),
    *,
    positions: int = 12,
    types: bool = False,
) -> Path:
    """Write a repository whose model returns the mean of its words' scores as logits.

    Args:
        folder: The folder to create.
        scores: One score per class for each word.
        classes: The class names.
        positions: Maximum tokens per row.
        types: Add a token type input; tokens of the second text count ten times.
    """
    folder.mkdir(parents=True)
    write_tokenizer(folder / "tokenizer.json", list(scores))
    (folder / "tokenizer_config.json").write_text(json.dumps({"model_max_length": positions}))
    (folder / "config.json").write_text(json.dumps({"id2label": dict(enumerate(classes))}))
    width = len(next(iter(scores.values())))
    table = np.array([*[[0.0] * width] * len(SPECIAL), *scores.values()], np.float32)
    given = ["input_ids", "attention_mask", *(["token_type_ids"] if types else [])]
    nodes = [
        helper.make_node("Gather", ["table", "input_ids"], ["words"]),
        helper.make_node("Shape", ["input_ids"], ["length"], start=1, end=2),
        helper.make_node("Squeeze", ["length"], ["end"]),
        helper.make_node("Range", ["zero", "end", "one"], ["places"]),
        helper.make_node("Gather", ["positions", "places"], ["position"]),  # fails beyond the last position
        helper.make_node("Add", ["words", "position"], ["embedded"]),
        helper.make_node("Cast", ["attention_mask"], ["mask"], to=TensorProto.FLOAT),
        helper.make_node("Unsqueeze", ["mask", "last"], ["shares"]),
        helper.make_node("Mul", ["embedded", "shares"], ["seen"]),
        helper.make_node("ReduceSum", ["seen", "one_axis"], ["sum"], keepdims=0),
        helper.make_node("ReduceSum", ["shares", "one_axis"], ["count"], keepdims=0),
        helper.make_node("Div", ["sum", "count"], ["logits"]),
    ]
    if types:
        nodes[6:7] = [
            helper.make_node("Mul", ["token_type_ids", "nine"], ["more"]),
            helper.make_node("Add", ["more", "one"], ["times"]),
            helper.make_node("Mul", ["attention_mask", "times"], ["counted"]),
            helper.make_node("Cast", ["counted"], ["mask"], to=TensorProto.FLOAT),
        ]
    constants = {
        "table": table,
        "positions": np.zeros((positions, width), np.float32),
        "zero": np.array(0),
        "one": np.array(1),
        "nine": np.array(9),
        "last": np.array([-1]),
        "one_axis": np.array([1]),
    }
    graph = helper.make_graph(
        nodes,
        "classifier",
        [helper.make_tensor_value_info(name, TensorProto.INT64, ["rows", "tokens"]) for name in given],
        [helper.make_tensor_value_info("logits", TensorProto.FLOAT, ["rows", width])],
        [numpy_helper.from_array(values, name) for name, values in constants.items()],
    )
    onnx.save(
        helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9), folder / "model.onnx"
    )
    return folder
