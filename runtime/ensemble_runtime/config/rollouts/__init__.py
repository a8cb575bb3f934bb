"""The changes to a running server: in-place updates, their analysis, and the decisions that pods share."""
