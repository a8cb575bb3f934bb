"""Imports, verifies and evaluates nnU-Net's result folders."""

from ensemblectl.util.integration_registry import Integration

INTEGRATION = Integration(
    importer="ensemblectl.integrations.nnunet.importer:IMPORTER",
    reference="ensemblectl.integrations.nnunet.verification:check_masks",
    layout="ensemblectl.integrations.nnunet.layout:SCAN_LAYOUT",
    evaluator="ensemblectl.integrations.nnunet.evaluation:evaluate_manifest",
)
