"""Imports, verifies and evaluates nnU-Net's result folders."""

from ensemble_operator.integration_registry import Integration

INTEGRATION = Integration(
    importer="ensemble_operator.integrations.nnunet.importer:IMPORTER",
    reference="ensemble_operator.integrations.nnunet.verification:check_masks",
    layout="ensemble_operator.integrations.nnunet.layout:SCAN_LAYOUT",
    evaluator="ensemble_operator.integrations.nnunet.evaluation:evaluate_manifest",
)
