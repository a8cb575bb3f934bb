"""`spec.transforms`: `base` and `spec` define it, and each other module holds the options of one built-in transform."""
