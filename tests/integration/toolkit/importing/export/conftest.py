"""Runs `export` and `init` in this process."""

from support.export_fixtures import export, predict, run_in_process

__all__ = ["export", "predict", "run_in_process"]
