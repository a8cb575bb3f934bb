"""Metrics, and the agreement of two results. Rollout analysis and the toolkit share them."""
