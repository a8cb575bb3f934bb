"""Everything that an integration imports. The names in `__all__` are stable; the modules that define them are not."""

from ensemblectl.data.file_layout import FileLayout, Item, Mask
from ensemblectl.evaluate.ensemble import EvaluateOptions
from ensemblectl.evaluate.evaluator import EvaluatorResult
from ensemblectl.init.importers.base import ImportedEnsemble, ImportedMembers, Importer, ImportRequest
from ensemblectl.integration_registry import Integration
from ensemblectl.local.models import fetch_transform_file
from ensemblectl.plugins.conformance import check_integration
from ensemblectl.verify.commands import MemberCheck
from ensemblectl.verify.served_items import ServedItems, compare_results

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
