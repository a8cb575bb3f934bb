"""Imports and verifies AutoGluon's tabular predictors."""

from ensemblectl.util.integration_registry import Integration

INTEGRATION = Integration(
    importer="ensemblectl.integrations.autogluon.importer:IMPORTER",
    reference="ensemblectl.integrations.autogluon.verification:check_predictor",
)
