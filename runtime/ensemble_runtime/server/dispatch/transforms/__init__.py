"""The gateway's side of transforms: it assigns items to transform workers, and leases rows for them."""
