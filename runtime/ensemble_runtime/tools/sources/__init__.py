"""Finds the model files in Triton repositories, MLflow models and OCI artifacts, for `ensemblectl init`."""
