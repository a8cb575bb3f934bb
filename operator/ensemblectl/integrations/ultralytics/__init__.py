"""Writes the manifest for the exports of Ultralytics."""

from ensemblectl.util.integration_registry import Integration

INTEGRATION = Integration(signature="ensemblectl.integrations.ultralytics.signature:infer_photo_signature")
