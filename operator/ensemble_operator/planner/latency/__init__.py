"""Latency estimation for an allocation matrix."""

from ensemble_operator.planner._aliases import forward_released_names

forward_released_names(__name__)
