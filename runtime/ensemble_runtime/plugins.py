"""Everything that a plug-in imports. The names in `__all__` are stable; the modules that define them are not.

Importing this module loads NumPy, but no model library and no server, so the operator can import a plug-in too.
"""

from ensemble_runtime.commands.base import Command
from ensemble_runtime.config import Datatype, Device, DeviceKind, Member, OutputKind, Precision, Schema, TensorSpec
from ensemble_runtime.config.combining.rules import RuleTraits
from ensemble_runtime.config.formats import FormatInfo
from ensemble_runtime.config.model_description import Signature, TensorSignature
from ensemble_runtime.config.transforms.base import ItemSignature, ItemSpec, TransformOptions
from ensemble_runtime.errors import ModelInvalidError
from ensemble_runtime.models.backends.attributes import ModelAttributes, read_attributes
from ensemble_runtime.models.backends.base import Array, Model, ModelBackend, cast_output, match_tensors
from ensemble_runtime.models.backends.conformance import check_backend
from ensemble_runtime.models.combine.rules.base import (
    Accumulator,
    BufferedAccumulator,
    CombinationRule,
    ElementwiseMaximum,
    ElementwiseRule,
    PerRowRule,
    Shares,
    WeightedSum,
    normalise_shares,
)
from ensemble_runtime.models.combine.rules.conformance import check_rule
from ensemble_runtime.models.engines.base import Engine, ModelTarget, UnsupportedBatchError
from ensemble_runtime.models.engines.conformance import check_engine
from ensemble_runtime.programs.transforms.base import (
    WAIT,
    BatchTransform,
    InvalidItemError,
    ItemTooLargeError,
    MemberPart,
    OnePart,
    Split,
    Tensors,
    Transform,
    TransformContext,
)
from ensemble_runtime.programs.transforms.conformance import check_transform

__all__ = [  # noqa: RUF022  # grouped by extension point
    # Shared
    "Array",
    "Datatype",
    "Device",
    "DeviceKind",
    "Member",
    "ModelInvalidError",
    "OutputKind",
    "Precision",
    "TensorSpec",
    # Subcommands
    "Command",
    "Schema",
    # Model formats
    "FormatInfo",
    "Model",
    "ModelBackend",
    "Signature",
    "TensorSignature",
    "cast_output",
    "match_tensors",
    "check_backend",
    # Engines
    "Engine",
    "ModelAttributes",
    "ModelTarget",
    "UnsupportedBatchError",
    "read_attributes",
    "check_engine",
    # Combination rules
    "Accumulator",
    "BufferedAccumulator",
    "CombinationRule",
    "ElementwiseMaximum",
    "ElementwiseRule",
    "PerRowRule",
    "RuleTraits",
    "Shares",
    "WeightedSum",
    "normalise_shares",
    "check_rule",
    # Transforms
    "BatchTransform",
    "InvalidItemError",
    "ItemSignature",
    "ItemSpec",
    "ItemTooLargeError",
    "MemberPart",
    "OnePart",
    "Split",
    "Tensors",
    "Transform",
    "TransformContext",
    "TransformOptions",
    "WAIT",
    "check_transform",
]
