"""Carries the arguments and outputs of the user's models in the rows of the pipeline.

The user's code works with DataFrames, sparse matrices and torch tensors, but a cell gets only arrays of fixed types.
The `layout` has the mapping, and these modules apply it in both directions.
"""
