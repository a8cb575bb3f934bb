"""Infers the inputs of a manifest, with the names and types of their columns. Pure."""
