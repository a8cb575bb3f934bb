"""Reads the arguments of `save`: the models and functions into a `definition`, and `data` into a `sample`."""
