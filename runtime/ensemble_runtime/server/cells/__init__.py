"""Prediction processes, which take batches from the members' queues and run the models."""
