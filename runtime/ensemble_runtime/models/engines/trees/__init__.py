"""Engines for decision trees. Each returns `TabularModel.with_predictor`, so that tuning can verify its splits."""
