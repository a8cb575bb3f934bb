"""The trials and searches that `evaluate` and `optimize` share."""
