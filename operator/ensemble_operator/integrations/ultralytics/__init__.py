"""Writes the manifest for the exports of Ultralytics."""
