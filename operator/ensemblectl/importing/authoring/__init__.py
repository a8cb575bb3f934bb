"""Shared code of the commands that write an ensemble. It lies below `init`, `save`, `export` and the integrations.

`torch_export` and `guards` import torch, so only a process that holds the user's models may import them.
"""
