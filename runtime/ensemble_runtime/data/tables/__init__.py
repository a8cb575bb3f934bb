"""Columns, their types and categories, CSV, and the conversion between tensors and DataFrames."""
