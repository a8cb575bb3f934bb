"""Builds a manifest from model descriptions for `ensemblectl init`."""
