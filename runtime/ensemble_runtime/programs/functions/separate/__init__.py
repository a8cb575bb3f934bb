"""Runs preprocessing functions before the members, and `combine` or `postprocess` after them.

Unlike `predict`, these functions never call a model. Each record needs one round of calls, which records can share.
`base` has the steps, `single_records` runs them for functions of one record, and `batched` for vectorized ones.
"""
