"""The samples that `save` and `verify --write` store: writing them, updating them, and comparing with them."""
