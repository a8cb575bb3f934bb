"""Imports and verifies AutoGluon's tabular predictors."""
