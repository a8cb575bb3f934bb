"""Offline scoring of datasets, on one machine or as a Kubernetes Job."""
