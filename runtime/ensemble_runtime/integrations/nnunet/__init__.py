"""Exports nnU-Net's folds, runs its preprocessing, and predicts with nnU-Net as a reference."""
