"""Finds the tokens and the mask among the members' inputs, and checks that padding them changes no output."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from ensemble_runtime.checks.outputs import relative_difference
from ensemble_runtime.checks.tolerances import FP32
from ensemble_runtime.config import TensorSpec
from ensemble_runtime.config.transforms.base import format_member_output
from ensemble_runtime.models.backends.tokenizer import round_length
from ensemble_runtime.programs.functions.layout import FunctionLayout, TokenPadding
from ensemble_runtime.programs.functions.pickled.member import predict_rows
from ensemble_runtime.programs.functions.tensors.padding import can_pad, is_mask, pad_tokens, trim_tokens
from ensemble_runtime.programs.transforms.base import Tensors
from ensemblectl.saving.running.plain import PlainEnsemble
from ensemblectl.saving.tensors.signature import SavedSignature


def add_paddings(plain: PlainEnsemble, signature: SavedSignature) -> SavedSignature:
    """Return the signature with the padding of each function whose members all ignore it."""
    if plain.definition.is_batched:  # such a function pads its own batch
        return signature
    functions = []
    for index, function in enumerate(signature.layout.functions):
        trial = _PaddingProbe(plain, signature, index)
        checked = filter(None, (plain.prober.attempt(trial.check, padding) for padding in trial.list_candidates()))
        functions.append(function.model_copy(update={"padding": next(checked, None)}))
    return replace(signature, layout=signature.layout.model_copy(update={"functions": tuple(functions)}))


def describe_paddings(plain: PlainEnsemble, signature: SavedSignature) -> dict[str, str]:
    """Return a line of the report for each member that gets tokens and a mask."""
    if plain.definition.is_batched:
        return {}
    descriptions = {}
    for model in plain.definition.models:
        function = signature.layout.functions[model.function]
        if function.padding is not None:
            descriptions[model.name] = "on a GPU, its tokens are padded to a few lengths, so that texts share batches"
        elif _find_mask(function, _list_variable_inputs(function, signature), signature.rows) is not None:
            descriptions[model.name] = "only tokens of equal length share a batch, because padding may change an output"
    return descriptions


def list_padded_rows(signature: SavedSignature, function: int, row: Tensors) -> list[Tensors]:
    """Return a row with its padding, if the server pads. An export may have dropped a mask that had only ones."""
    padding = signature.layout.functions[function].padding
    if padding is None or not can_pad(padding, row):
        return []
    limit = _find_limit(padding, signature)
    return [pad_tokens(padding, row, round_length(row[padding.mask].shape[1] + 1, limit))]


def _list_variable_inputs(function: FunctionLayout, signature: SavedSignature) -> list[TensorSpec]:
    own_inputs = [spec for spec in signature.inputs if spec.name in function.arguments.tensors]
    return [spec for spec in own_inputs if not spec.fixed]


def _find_limit(padding: TokenPadding, signature: SavedSignature) -> int:
    return min(spec.max_length for spec in signature.inputs if spec.name in padding.fills)


def _find_mask(
    function: FunctionLayout, specs: Sequence[TensorSpec], runs: Sequence[Tensors]
) -> tuple[str, int] | None:
    """Return the name of the mask and its value for padding: 0 in transformers, and True in torch's own layers."""
    has_only_sequences = all(-1 not in spec.shape[1:] and not spec.text for spec in specs)
    if function.arguments.is_serialized or len(specs) < 2 or not has_only_sequences:
        return None
    vectors = [spec for spec in specs if spec.shape == (-1,)]
    # Token types may look like a mask too, so a tensor that is named one comes first.
    for spec in sorted(vectors, key=lambda spec: "mask" not in spec.name):
        for fill in (0, 1) if np.dtype(spec.numpy).kind == "b" else (0,):
            if is_mask(runs[0][spec.name], fill) and (runs[0][spec.name][:, 0] != fill).any():
                return spec.name, fill
    return None


class _PaddingProbe:
    """Pads some rows of one function, and compares the outputs of the members that get them."""

    def __init__(self, plain: PlainEnsemble, signature: SavedSignature, function: int) -> None:
        self._signature = signature
        self._function = signature.layout.functions[function]
        self._has_rule = plain.definition.has_rule
        pairs = zip(plain.definition.models, signature.layout.members, strict=True)
        self._members = [(model, layout) for model, layout in pairs if model.function == function]

    def list_candidates(self) -> Iterator[TokenPadding]:
        """Yield the paddings to try. A decoder finds its last token by the ID that its config has for padding."""
        specs = _list_variable_inputs(self._function, self._signature)
        mask = _find_mask(self._function, specs, self._signature.rows)
        has_unbatched_member = any(layout.runs_alone or layout.is_serialized for _, layout in self._members)
        if mask is None or has_unbatched_member:
            return
        mask_name, mask_fill = mask
        fills = dict.fromkeys((spec.name for spec in specs), 0) | {mask_name: mask_fill}
        tokens = max(fills.keys() - {mask_name}, key=lambda name: (self._signature.rows[0][name].max(), name))
        configs = [getattr(model.unwrapped, "config", None) for model, _ in self._members]
        pad_ids = [getattr(config, "pad_token_id", None) for config in configs]
        for pad_id in dict.fromkeys([*pad_ids, 0]):
            if isinstance(pad_id, int):
                yield TokenPadding(fills=fills | {tokens: pad_id}, mask=mask_name)

    def check(self, padding: TokenPadding) -> TokenPadding | None:
        """Return the padding with the axes of the outputs, or None if it changes one."""
        limit = _find_limit(padding, self._signature)
        checked = None
        for row in self._choose_rows(padding, limit):
            length = row[padding.mask].shape[1]
            expected = self._predict(row)
            actual = self._predict(pad_tokens(padding, row, round_length(length + 1, limit)))
            checked = checked or padding.model_copy(update={"token_axes": _find_token_axes(expected, actual)})
            if not _are_same_outputs(expected, trim_tokens(checked, actual, length)):
                return None
        if checked is None:
            return None
        # The output of a rule belongs to no member, and may mix the tokens of several functions.
        has_tokens_in_rule = bool(checked.token_axes) and self._has_rule
        return None if has_tokens_in_rule else checked

    def _choose_rows(self, padding: TokenPadding, limit: int) -> list[Tensors]:
        """Return the shortest row, a middle one, and the longest that has space for padding."""
        by_length = {}
        for rows in self._signature.rows:
            row = {name: rows[name][:1] for name in self._function.arguments.tensors}
            if can_pad(padding, row) and row[padding.mask].shape[1] < limit:
                by_length[row[padding.mask].shape[1]] = row
        lengths = sorted(by_length)
        chosen = {*lengths[:1], *lengths[len(lengths) // 2 :][:1], *lengths[-1:]}
        return [by_length[length] for length in sorted(chosen)]

    def _predict(self, row: Tensors) -> Tensors:
        outputs = {}
        for model, layout in self._members:
            for name, values in predict_rows(model.model, layout, row).items():
                outputs[format_member_output(name, layout.member)] = values
        return outputs


def _find_token_axes(outputs: Tensors, padded: Tensors) -> Mapping[str, tuple[int, ...]]:
    token_axes = {}
    for name, values in outputs.items():
        axes = np.flatnonzero(np.not_equal(values.shape, padded[name].shape))
        if axes.size:
            token_axes[name] = tuple(axes.tolist())
    return token_axes


def _are_same_outputs(expected: Tensors, actual: Tensors) -> bool:
    differences = [relative_difference([values], [actual[name]], FP32.relative) for name, values in expected.items()]
    return all(difference <= FP32.relative for difference in differences)
