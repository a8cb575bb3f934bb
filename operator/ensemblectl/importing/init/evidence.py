"""The evidence that `init` decides from: the descriptions of the models, and the user's options. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import TypeVar

from ensemble_runtime.config.combining.rules import DEFAULT_RULE
from ensemble_runtime.config.model_description import DescribedModel, SampleColumn, Signature, TensorSignature, TrialRun
from ensemble_runtime.errors import ManifestError, ModelInvalidError
from ensemblectl.importing.init.tasks import TaskOptions

Names = tuple[str, ...]
_Value = TypeVar("_Value", bound=Hashable)


class InspectedModel(DescribedModel):
    """The description of a model file that can be a member: it has a signature and the result of a sample run."""

    signature: Signature
    sample: TrialRun
    name: str = ""
    """The member's name."""

    @property
    def inputs(self) -> list[TensorSignature]:
        """The inputs with the shapes used in the sample run."""
        pairs = zip(self.signature.inputs, self.sample.inputs, strict=True)
        return [tensor.model_copy(update={"shape": shape}) for tensor, shape in pairs]

    def with_sample(self, **changes: object) -> InspectedModel:
        """Return the model with other fields in its sample."""
        return self.model_copy(update={"sample": self.sample.model_copy(update=changes)})

    def with_input(self, tensor: TensorSignature, passed: Sequence[TensorSignature] = ()) -> InspectedModel:
        """Return the model as it appears behind a preprocessor with this input, which the `passed` ones bypass."""
        inputs = (tensor, *passed)
        signature = self.signature.model_copy(update={"inputs": inputs})
        model = self.model_copy(update={"signature": signature})
        return model.with_sample(inputs=tuple(each.shape for each in inputs), max_length=None)

    def format_inputs(self) -> str:
        """Return the names, datatypes and row shapes of the inputs, for messages."""
        return ", ".join(f"'{x.name}' {x.datatype or ''} {list((x.shape or ())[1:])}" for x in self.inputs)


def require_runnable(described: DescribedModel) -> InspectedModel:
    """Convert a model description into an `InspectedModel`.

    Raises:
        ModelInvalidError: The file cannot be a member.
    """
    if described.refused is not None or described.signature is None or described.sample is None:
        raise ModelInvalidError(f"{described.file}: {described.refused}")
    return InspectedModel(**dict(described))


@dataclass(frozen=True)
class Hints:
    """The command-line options that take precedence over the evidence in the models.

    The key "" of a mapping stands for all outputs or all members.
    """

    rule: str = DEFAULT_RULE
    tasks: Mapping[str, str] = field(default_factory=dict)
    """`--task` by output name."""
    classes: Mapping[str, Names] = field(default_factory=dict)
    """`--classes` by member."""
    columns: Mapping[str, Names] = field(default_factory=dict)
    """`--columns` by member."""
    table: Mapping[str, SampleColumn] = field(default_factory=dict)
    """The columns of `--data` in order."""
    allow_code: bool = False
    allow_pickle: bool = False
    model: str | None = None
    """`--model`: which of the models in a saved ensemble to serve."""
    has_saved_rule: bool = False
    """Whether the models come from a saved ensemble that combines them, whatever each of them predicts."""
    row_shapes: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    """If `--data` holds tensors and not a table, the largest row of each array, by its name."""


NO_HINTS = Hints()


@dataclass(frozen=True)
class Evidence:
    """Everything that is known when the outputs are inferred."""

    models: Sequence[InspectedModel]
    hints: Hints
    options: TaskOptions
    """`hints.tasks`, parsed."""
    input_shape: tuple[int, ...]
    """The row shape of the ensemble's first input."""


def select_by_member(option: str, values: Mapping[str, Names], models: Sequence[InspectedModel]) -> list[Names]:
    """Return each model's value of an option that names members by their name or file; empty if it has none.

    Raises:
        ManifestError: The option names an unknown member.
    """
    aliases = [(model.name, model.file, PurePath(model.file).name, PurePath(model.file).stem) for model in models]
    by_alias = {key: value for key, value in values.items() if key}
    for key in by_alias:
        if not any(key in names for names in aliases):
            raise ManifestError(f"{option}: got member '{key}', expected one of {', '.join(x.name for x in models)}")
    selected = []
    for names in aliases:
        matches = (by_alias[name] for name in names if name in by_alias)
        selected.append(next(matches, ()))
    return selected


def most_common(values: Iterable[_Value]) -> _Value:
    """Return the most common value; the first one wins a tie."""
    return Counter(values).most_common(1)[0][0]


def require_equal(
    models: Sequence[InspectedModel], values: Sequence[_Value], describe: Callable[[_Value], str], remedy: str = ""
) -> None:
    """Require a property to be equal in all models.

    Raises:
        ModelInvalidError: The message names the first model that differs from the majority.
    """
    majority = most_common(values)
    for model, value in zip(models, values, strict=True):
        if value != majority:
            other = models[list(values).index(majority)].file
            raise ModelInvalidError(
                f"incompatible models: {model.file} {describe(value)}, but {other} {describe(majority)}{remedy}"
            )
