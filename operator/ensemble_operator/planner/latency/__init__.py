"""Latency estimation for an allocation matrix.

`pipeline` describes the cells. `queueing` estimates their latency fast enough for the search, and `simulation` gives
the figures that a plan reports. `prediction` applies both to a scored matrix.
"""
