"""Helpers that know nothing about models. The operator shares this package."""
