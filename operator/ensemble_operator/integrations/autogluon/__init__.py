"""Imports and verifies AutoGluon's tabular predictors."""

from ensemble_operator.integration_registry import Integration

INTEGRATION = Integration(
    importer="ensemble_operator.integrations.autogluon.importer:IMPORTER",
    reference="ensemble_operator.integrations.autogluon.verification:check_predictor",
)
