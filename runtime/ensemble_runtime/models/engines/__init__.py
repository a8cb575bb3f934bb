"""Faster ways to execute a loaded model: the `Engine` extension point, autotuning and the built-in engines."""
