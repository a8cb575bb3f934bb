"""Carries the user's settings into a new manifest.

The user's `edits` are the differences between the folder's manifest and what the earlier `save` generated. `ownership`
decides which of them apply to the new models. `merge` applies those, and then the argument `manifest`, and puts the
`comments` back. No edit disappears without a warning, and an invalid result is an error.

The settings are merged after the verification, because they may name Secrets and devices that only a cluster has.
"""
