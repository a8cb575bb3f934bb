"""Runs the ensemble as `plain` Python. Calls on synthetic inputs go through `prober`, so they cannot hang `save`."""
