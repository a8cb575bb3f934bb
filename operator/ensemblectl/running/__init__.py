"""Runs an ensemble: `up`, `predict`, `score` and the Python API (`inference`).

`local` takes the operator's steps on one machine, with subprocesses in the place of pods.

- Plans come from the operator's planner, and the server is the pods' runtime, so a laptop behaves as a cluster does.
- A server ends with the command that started it.

It may import `data` and the layers below that.
"""
