"""Request dispatch inside a gateway process: row leases, batching, outcomes and health."""
