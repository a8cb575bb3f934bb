"""Runs the user's program on the sample, and returns an `Observation`. It rejects what no server can reproduce.

`composed` builds a program from functions, members and a rule, and `predict` gets one as a function or a web app. Both
then take the same two steps:

1. `tracing` runs the program, and records the calls of its models.
2. `observer` probes it with other records and batches, and derives its tensors.

The user's own torch modules only ever get records of `data`, because a synthetic input can break a CUDA context.
"""
