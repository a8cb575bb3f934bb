"""Warns if models were trained with other versions, and runs them in an environment with those versions."""
