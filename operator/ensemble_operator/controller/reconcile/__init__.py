"""The steps of one reconcile cycle. `cycle` has their order and their invariants."""
