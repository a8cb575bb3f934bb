"""Turns a member's files into a servable model: loading, preprocessing, postprocessing and validation."""
