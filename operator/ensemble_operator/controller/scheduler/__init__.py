"""The scheduler: assigns devices and plans to all ensembles. It runs in the planning process and does no I/O."""
