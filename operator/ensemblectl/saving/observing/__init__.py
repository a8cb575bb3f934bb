"""Turns `predict`, or separate functions (`stages`), into an `observation`. It rejects what no server can reproduce."""
