"""Finds and describes model files for `init` and `verify`. Except for `commands`, it runs in the host."""
