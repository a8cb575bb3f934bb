"""Requests to an ensemble with transforms. Their items may be files, and their results may differ in shape."""
