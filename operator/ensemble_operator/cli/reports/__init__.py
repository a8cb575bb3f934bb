"""Terminal and HTML reports of plans, partitions and evaluations."""
