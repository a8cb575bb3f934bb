"""Backends for XGBoost, LightGBM, CatBoost and scikit-learn, whose models take a table of features."""
