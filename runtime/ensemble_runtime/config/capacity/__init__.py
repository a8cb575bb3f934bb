"""The resources that a configuration needs: shared memory, batch sizes, shards and a supported GPU."""
