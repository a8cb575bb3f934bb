"""Early exit: members run in stages, and a row leaves as soon as its class is decided."""
