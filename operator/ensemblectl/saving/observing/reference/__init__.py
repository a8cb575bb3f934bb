"""Compares the runs of `save` with what the user's own process computes.

`save` works on a sample of `data` without its index, and on copies of torch modules, as a server does. A check against
those runs alone would share their faults. So `whole_data` calls the batched code on `data` as it is, and `own_models`
calls the user's own modules, through `live_modules`.

The user's modules only ever get records of `data`, because a synthetic input can break a process's CUDA context.
"""
