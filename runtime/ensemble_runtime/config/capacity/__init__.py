"""What a configuration needs of a machine: shared memory, batch sizes, shards and a supported GPU."""
