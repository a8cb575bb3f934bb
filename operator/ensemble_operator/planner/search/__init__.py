"""The search for the best allocation matrix."""

from ensemble_operator.planner._aliases import forward_released_names

forward_released_names(__name__)
