"""The rollout package."""
