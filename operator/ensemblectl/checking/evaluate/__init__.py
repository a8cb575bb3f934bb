"""Evaluates an ensemble on held-out data, and tunes its weights, cascade and precisions."""
