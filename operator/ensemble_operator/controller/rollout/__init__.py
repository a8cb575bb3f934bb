"""Rollouts: the diff between desired and observed objects, update strategies and revision history. No I/O."""
