"""Everything that an integration imports. The names in `__all__` are stable; the modules that define them are not."""

from ensemble_operator.authoring.importers.base import ImportedEnsemble, ImportedMembers, Importer, ImportRequest
from ensemble_operator.data.file_layout import FileLayout, Item, Mask
from ensemble_operator.evaluation.ensemble import EvaluateOptions
from ensemble_operator.evaluation.evaluator import EvaluatorResult
from ensemble_operator.integration_registry import Integration
from ensemble_operator.local.models import fetch_transform_file
from ensemble_operator.plugins.conformance import check_integration
from ensemble_operator.verification.served_items import ServedItems, compare_results
from ensemble_runtime.commands.library_check import MemberCheck

__all__ = [
    "EvaluateOptions",
    "EvaluatorResult",
    "FileLayout",
    "ImportRequest",
    "ImportedEnsemble",
    "ImportedMembers",
    "Importer",
    "Integration",
    "Item",
    "Mask",
    "MemberCheck",
    "ServedItems",
    "check_integration",
    "compare_results",
    "fetch_transform_file",
]
