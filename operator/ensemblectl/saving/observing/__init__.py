"""Turns `predict`, or `separate` functions, into an `observation`. It rejects what no server can reproduce."""
