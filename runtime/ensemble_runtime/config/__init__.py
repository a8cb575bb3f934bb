"""`RuntimeConfig` and its parts: the contract between the operator, which writes it, and the runtime.

This package imports neither numpy, torch nor aiohttp, so that the operator can use it.
"""

import sys
from importlib import import_module

from ensemble_runtime.config.base import (
    MAX_DIMENSIONS,
    MAX_MEMBERS,
    BatchSize,
    BoxFormat,
    Certainty,
    ColumnType,
    Datatype,
    DetectionLayout,
    DeviceKind,
    Hosting,
    Link,
    ModelFormat,
    Name,
    ObjectName,
    OutputKind,
    PartitionObjective,
    Precision,
    Predictions,
    Rule,
    SameAnswer,
    Schema,
    Sha256,
    Spread,
    TensorName,
    TruncationSide,
    format_path,
)
from ensemble_runtime.config.combination import Cascade, Combination, check_cascade, check_classes, check_inputs
from ensemble_runtime.config.member import (
    Detection,
    Engines,
    Member,
    ModelSource,
    Partition,
    TensorSpec,
    Truncation,
    with_short_labels,
)
from ensemble_runtime.config.runtime_config import (
    IN_FLIGHT,
    LONG_BATCH_SECONDS,
    Cell,
    Device,
    Listen,
    Remote,
    RuntimeConfig,
    Shard,
    check_fused_groups,
    core_count,
)
from ensemble_runtime.config.serving import ApiKeys, Quorum, Serving, Tls, Tracing
from ensemble_runtime.util import module_aliases

__all__ = [
    "IN_FLIGHT",
    "LONG_BATCH_SECONDS",
    "MAX_DIMENSIONS",
    "MAX_MEMBERS",
    "ApiKeys",
    "BatchSize",
    "BoxFormat",
    "Cascade",
    "Cell",
    "Certainty",
    "ColumnType",
    "Combination",
    "Datatype",
    "Detection",
    "DetectionLayout",
    "Device",
    "DeviceKind",
    "Engines",
    "Hosting",
    "Link",
    "Listen",
    "Member",
    "ModelFormat",
    "ModelSource",
    "Name",
    "ObjectName",
    "OutputKind",
    "Partition",
    "PartitionObjective",
    "Precision",
    "Predictions",
    "Quorum",
    "Remote",
    "Rule",
    "RuntimeConfig",
    "SameAnswer",
    "Schema",
    "Serving",
    "Sha256",
    "Shard",
    "Spread",
    "TensorName",
    "TensorSpec",
    "Tls",
    "Tracing",
    "Truncation",
    "TruncationSide",
    "core_count",
    "with_short_labels",
]

# Released names.
cascade_faults = check_cascade
class_faults = check_classes
fold_faults = check_fused_groups
spelled = format_path
without_rules = check_inputs

# Released module path -> the module that has its names now.
MOVED_MODULES = {
    f"{__name__}.autogluon": "ensemblectl.integrations.autogluon.commands",
    f"{__name__}.item_split": "ensemble_runtime.commands.item_split",
    f"{__name__}.library_check": "ensemblectl.verify.commands",
    f"{__name__}.nnunet": "ensemble_runtime.integrations.nnunet.schema",
    f"{__name__}.transforms.autogluon": "ensemble_runtime.integrations.autogluon.options",
    f"{__name__}.transforms.nnunet": "ensemble_runtime.integrations.nnunet.options",
    f"{__name__}.unpacking": "ensemblectl.describe.commands",
}
_SPLIT_MODULES = {f"{__name__}.nnunet": "ensemblectl.integrations.nnunet.commands"}
"""Released module path -> the module that has the rest of its names."""


def _load_moved_names(module: str) -> dict[str, object]:
    names = vars(import_module(MOVED_MODULES[module]))
    if module in _SPLIT_MODULES:
        return vars(import_module(_SPLIT_MODULES[module])) | names
    return names


sys.meta_path.append(module_aliases.AliasImporter(MOVED_MODULES, _load_moved_names))
