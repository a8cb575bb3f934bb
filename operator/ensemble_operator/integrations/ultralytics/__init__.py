"""Writes the manifest for the exports of Ultralytics."""

from ensemble_operator.integration_registry import Integration

INTEGRATION = Integration(signature="ensemble_operator.integrations.ultralytics.signature:infer_photo_signature")
