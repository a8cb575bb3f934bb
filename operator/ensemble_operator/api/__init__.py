"""The `InferenceEnsemble` and `ModelProfile` models, and the CRDs that are generated from them."""
