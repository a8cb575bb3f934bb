"""What changes while a server runs: in-place updates, their analysis, and the decisions that pods share."""
