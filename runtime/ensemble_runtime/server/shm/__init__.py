"""Shared memory: the arena, its queues, codes and row addressing, and the doorbells."""
