"""Members on other nodes: a process sends their inputs to a shard and stores the predictions."""
