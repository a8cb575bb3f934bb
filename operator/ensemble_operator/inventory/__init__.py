"""The inventory of a cluster's devices, from every source that publishes them."""
