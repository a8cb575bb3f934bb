"""Child processes: running a step in one, its lifetime, and what is safe to share across a fork."""
