"""Imports an AutoGluon `TabularPredictor` for `ensemblectl init`. These modules need AutoGluon."""
