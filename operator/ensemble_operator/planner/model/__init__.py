"""The problem, the plan, and the throughput and score of an allocation matrix."""
