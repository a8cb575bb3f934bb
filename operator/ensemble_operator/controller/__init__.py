"""Kubernetes controller for InferenceEnsemble."""
